// Search ranking: guides come before reference lists, and internals come last.
// Sphinx inlines this file into its search script, which requires every weight below.
const LISTS = new RegExp(
  "^(reference/(asyncio|changelog|classes|cli-commands|dask-classes|errors|log-events|metrics)" +
    "|getting-started/examples|integrations/dask-notebook)$",
);
const FOR_DEVELOPERS = /^internals\//;

var Scorer = {
  score: ([page, , anchor, , score]) => {
    if (FOR_DEVELOPERS.test(page)) return score - 20;
    if (LISTS.test(page)) return score - (anchor ? 0 : 10); // an anchor means that a heading matched
    return page === "reference/faq" || page === "operations/troubleshooting" ? score + 1 : score;
  },
  objNameMatch: 0, // the reference uses headings, not Sphinx objects
  objPartialMatch: 0,
  objPrio: {},
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
