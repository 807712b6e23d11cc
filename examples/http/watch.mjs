// Prints the variables under the prefix "config/", and prints them again after each change.
//
//   node watch.mjs
import { call } from "./client.mjs";

// Yields a Map of the variables under a prefix, at first and after each change.
async function* follow(prefix) {
  for (;;) {
    const values = new Map();
    let revision;
    let after = null;
    do {
      const page = await call("prefix/list", { prefix, after });
      for (const { name, value } of page.variables) values.set(name, value);
      revision ??= page.revision; // the first page's, so that changes during the listing are not missed
      after = page.next_after;
    } while (after !== null);
    yield values;
    try {
      for (;;) {
        const news = await call("prefix/watch", { prefix, revision, wait_ms: 25_000 });
        for (const change of news.changes) {
          if (change.revision) values.set(change.name, change.value);
          else values.delete(change.name);
        }
        revision = news.revision;
        if (news.changes.length) yield values;
      }
    } catch (error) {
      if (error.code !== "revision_too_old") throw error;
    }
  }
}

for await (const values of follow("config/")) console.log(JSON.stringify(Object.fromEntries(values)));
