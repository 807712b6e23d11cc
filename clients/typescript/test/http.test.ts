/** How requests are sent, and how the package is found. */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync } from "node:fs";
import { createServer } from "node:https";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import ts from "typescript";
import { Client } from "../src/index.js";
import { drop, ok, serve } from "./scripted-server.js";

function temporaryDirectory(t: TestContext): string {
  const directory = mkdtempSync(join(tmpdir(), "raftcoord-"));
  t.after(() => rmSync(directory, { recursive: true }));
  return directory;
}

async function serveUntrusted(t: TestContext) {
  const command =
    "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key -out cert";
  const cwd = temporaryDirectory(t);
  execFileSync("openssl", command.split(" "), { cwd, stdio: "pipe" });
  const server = createServer({ key: readFileSync(join(cwd, "key")), cert: readFileSync(join(cwd, "cert")) });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return `https://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

for (const [name, options] of Object.entries({ "by default": {}, "with a supplied fetch": { fetch } })) {
  test(`an untrusted certificate fails at once ${name}, unless another gateway works`, async (t) => {
    const url = await serveUntrusted(t);
    const onError = (error: Error) => assert.fail(error);
    const client = new Client({ urls: [url, url], onError, ...options });
    const failure = { code: "unavailable", applied: "no", message: /self.signed.*NODE_EXTRA_CA_CERTS/ };
    const signal = AbortSignal.timeout(20_000);
    await assert.rejects(client.variable("a").add(1, { signal }), failure);
    await assert.rejects(client.lock("a").acquire({ signal }), failure);
    await assert.rejects(client.variable("a").watch({ signal }).next(), failure);
    const good = await serve(t, ok());
    await new Client({ urls: [url, good.url], ...options }).variable("a").get();
  });
}

test("a running watch outlasts an expired certificate", async () => {
  const expired = new TypeError("fetch failed", { cause: { code: "CERT_HAS_EXPIRED" } });
  const revisions = [1, 0, 0, 2];
  const fetch = () => {
    const revision = revisions.shift();
    return revision ? Promise.resolve(Response.json({ value: 1, revision })) : Promise.reject(expired);
  };
  const changes = new Client({ urls: ["https://127.0.0.1:1"], fetch }).variable("a").watch();
  await changes.next();
  assert.deepEqual((await changes.next()).value, { value: 1, revision: 2 });
});

for (const way of ["supplied", "global"]) {
  test(`a ${way} fetch gets every request`, async (t) => {
    const { url } = await serve(t, drop, ok({ value: 1, revision: 1 }));
    const spy = way === "global" ? t.mock.method(globalThis, "fetch", fetch.bind(null)) : t.mock.fn(fetch);
    const client = new Client({
      urls: [url],
      token: "t",
      namespace: "n",
      ...(way === "supplied" && { fetch: spy }),
    });
    assert.equal(await client.variable("a").get(), 1);
    const seen = spy.mock.calls.map(({ arguments: [to, init] }) => [
      to,
      new Headers(init?.headers).get("Authorization"),
    ]);
    assert.deepEqual(seen, Array(2).fill([`${url}/v1/variable/get?namespace=n`, "Bearer t"]));
  });
}

test("requests use the global dispatcher without fetch, and a large response stays intact", async (t) => {
  const value = "€".repeat(300_000);
  const { client } = await serve(t, ok(), ok({ value, revision: 1 }));
  await client.variable("a").get();
  const dispatcher = Reflect.get(globalThis, Symbol.for("undici.globalDispatcher.1")) as {
    dispatch(request: { body: unknown }): void;
  };
  const dispatch = t.mock.method(dispatcher, "dispatch");
  assert.equal(await client.variable("a").get(), value);
  assert.equal(dispatch.mock.calls[0]?.arguments[0].body, '{"name":"a"}'); // `fetch` would pass a stream
});

test("TypeScript 5 with --module commonjs finds the package", (t) => {
  const project = temporaryDirectory(t);
  mkdirSync(join(project, "node_modules"));
  symlinkSync(fileURLToPath(new URL("../..", import.meta.url)), join(project, "node_modules/raftcoord"));
  // eslint-disable-next-line @typescript-eslint/no-deprecated -- TypeScript 5's default, which ignores `exports`
  const options = { module: ts.ModuleKind.CommonJS, moduleResolution: ts.ModuleResolutionKind.Node10 };
  const { resolvedModule } = ts.resolveModuleName("raftcoord", join(project, "app.ts"), options, ts.sys);
  assert.match(resolvedModule?.resolvedFileName ?? "", /build\/src\/index\.d\.ts$/);
});
