// A queue worker. It takes texts from the queue "jobs", and puts them into the queue "results" in upper
// case. SIGTERM stops it cleanly.
import { Client } from "raftcoord";

const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

const client = new Client({ tokenFile: process.env.RAFTCOORD_TOKEN_FILE });
const jobs = client.queue<string>("jobs");
await jobs.work(
  // The result is stored together with the job's acknowledgment.
  (job) => job.ack({ put: [{ name: "results", value: job.value.toUpperCase() }] }),
  { signal: stop.signal },
);
