/** Token files. */
import assert from "node:assert/strict";
import { generateKeyPairSync } from "node:crypto";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { inspect } from "node:util";
import { Client, type ClientOptions } from "../src/index.js";
import { tokenInFile } from "../src/token.js";
import { after, ok, pauses, refuse, serve, type Step } from "./scripted-server.js";

type Samples = { old: string; new: string; valid: string[]; invalid: string[] };
const samples = JSON.parse(readFileSync("../../tests/conformance/token_files.json", "utf8")) as Samples;

/** Creates a file with the old token. */
function setUp(t: TestContext) {
  const directory = mkdtempSync(join(tmpdir(), "token-"));
  t.after(() => rmSync(directory, { recursive: true }));
  const tokenFile = join(directory, "token");
  const write = (text: string | Buffer) =>
    writeFileSync(tokenFile, typeof text === "string" ? text.replaceAll("{}", samples.new) : text);
  write(samples.old);
  const sent: (string | undefined)[] = [];
  const record =
    (step: Step): Step =>
    (response) => {
      sent.push(response.req.headers.authorization?.replace("Bearer ", ""));
      step(response);
    };
  return { tokenFile, write, sent, record };
}

test("a token file has the same formats as in Python", (t) => {
  const { tokenFile, write } = setUp(t);
  const utf16 = () => Buffer.from(`\ufeff“${samples.new}”\r\n`, "utf16le");
  for (const text of [...samples.valid, utf16(), utf16().swap16()]) {
    write(text);
    assert.equal(tokenInFile(tokenFile, assert.ifError)(), samples.new);
  }
  for (const text of samples.invalid) {
    write(text);
    assert.throws(() => new Client({ tokenFile }), /^(?!.*raftcoord_).*exactly one valid token/s, text);
  }
});

test("a token file is explicit, and overrides the environment", async (t) => {
  const { tokenFile, sent, record } = setUp(t);
  const { url } = await serve(t, ...[ok(), ok(), ok()].map(record));
  const call = (options: ClientOptions) => new Client({ urls: [url], ...options }).variable("a").get();
  const { env } = process;
  t.after(() => (process.env = env));
  process.env = { RAFTCOORD_TOKEN_FILE: tokenFile };
  await call({});
  process.env.RAFTCOORD_TOKEN = samples.new;
  await call({ tokenFile: "" });
  await call({ tokenFile });
  assert.deepEqual(sent, [undefined, samples.new, samples.old]);
});

test("an explicit token overrides a token file, with a warning", async (t) => {
  const { tokenFile, sent, record } = setUp(t);
  const reported: Error[] = [];
  const onError = (error: Error) => reported.push(error);
  const settings = { urls: [(await serve(t, record(ok()))).url], tokenFile, onError };
  new Client(settings);
  await new Client({ ...settings, token: samples.new }).variable("a").get();
  assert.deepEqual(sent, [samples.new]);
  assert.equal(reported.length, 1);
});

test("a token that is passed as the path is not printed", () => {
  const isRedacted = (error: unknown) => !inspect(error).includes(samples.old.slice(-16));
  assert.throws(() => new Client({ tokenFile: samples.old }), isRedacted);
});

test("a private key that is passed as the path is not printed", () => {
  const { privateKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
  const pem = privateKey.export({ type: "pkcs8", format: "pem" });
  const der = privateKey.export({ type: "pkcs8", format: "der" });
  const withSlashes = ["/", "//", "/Ab/", "Ab/", "./\n", "./"].map(
    (start) => `${start}q7XkP2mZt9Rw+LbV4nHs8YcJ1uGd6AeF0oTi3KxM5w=`,
  );
  for (const key of [
    pem,
    btoa(pem),
    der.toString("base64"),
    "user: app\npassword: hunter2\n",
    ...withSlashes,
    `./${btoa(pem)}.pem`,
    `./${der.toString("base64")}`,
    `./MHcCAQEEI${"q7XkP2mZt9R/".repeat(4)}`,
  ]) {
    const pieces = key.match(/.{12}/g) ?? [];
    const isHidden = (error: unknown) => !pieces.some((piece) => inspect(error).includes(piece));
    assert.throws(() => new Client({ tokenFile: key }), isHidden);
    assert.throws(() => new Client({ tokenFile: key }), /not shown/);
  }
});

test("an error about a token file names its path", (t) => {
  const existing = setUp(t).tokenFile + "A".repeat(32);
  writeFileSync(existing, "");
  const withCapitals = [process.cwd(), "src", ".", "~"].map(
    (start) => `${start}/projects/ATLAS/PROD/run2027/simulation/store/token`,
  );
  for (const tokenFile of [
    existing,
    "/Volumes/Company/Projects/Platform/Deployment/Secrets/Token",
    ...withCapitals,
    "./ExampleCorpInternalRootCAG2ForTLS.pem",
    "./3F2ACD9B7E4F1A6C8BD05EFA92C47B1D6E8A0FC3",
  ]) {
    const hasPath = (error: Error) => error.message.includes(tokenFile);
    assert.throws(() => new Client({ tokenFile }), hasPath);
  }
});

test("a broken token file is reported once, and the previous token is kept", (t) => {
  const { tokenFile, write } = setUp(t);
  const reported: Error[] = [];
  const source = tokenInFile(tokenFile, (error) => reported.push(error));
  for (const token of [samples.old, samples.new]) {
    write(token);
    assert.equal(source(0), token);
    rmSync(tokenFile);
    assert.equal(source(0), token);
    for (const text of samples.invalid) {
      write(text);
      assert.equal(source(0), token);
    }
    assert.equal(reported.splice(0).length, 1);
  }
  write(samples.old);
  assert.equal(source(3_600_000), samples.new);
});

test("a token file is reread before the old token is refused", async (t) => {
  const { tokenFile, write, sent, record } = setUp(t);
  const client = new Client({ urls: [(await serve(t, record(ok()))).url], tokenFile });
  write(samples.new);
  pauses(t)(1000)();
  await client.variable("a").get();
  assert.deepEqual(sent, [samples.new]);
});

test("a refused request is retried only with a new token", async (t) => {
  const { tokenFile, write, sent, record } = setUp(t);
  const refusal = record(after(() => write(samples.new), refuse("unauthenticated")));
  const server = await serve(t, refusal, refusal);
  const client = new Client({ urls: [server.url], tokenFile });
  await assert.rejects(client.variable("a").add(), { code: "unauthenticated", applied: "no" });
  assert.deepEqual(sent, [samples.old, samples.new]);
  assert.deepEqual(server.keys(), [0, 0]);
});
