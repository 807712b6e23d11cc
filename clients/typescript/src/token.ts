/**
 * Supplies the token of each request: a fixed token, or the last valid token in a file.
 *
 * Invariant: no error, warning or inspected object shows a token, or a private key that was passed as the path.
 */
import { createHash } from "node:crypto";
import { closeSync, existsSync, openSync, readSync } from "node:fs";
import { messageOf } from "./errors.js";

const AGE_MS_MAX = 1000; // how long requests use a token before its file is reread
const FILE_BYTES_MAX = 4096; // the rest of the file is ignored
const SYNTAX = /^raftcoord_([A-Za-z0-9][\w.-]{0,63})_([A-Za-z2-7]{56})$/;
const ASSIGNMENT = /^(export\s+|setx?\s+|\$env:)?RAFTCOORD_TOKEN\s*[=\s]/i;
const PADDING = /^[\s\u200b;"'`“”„‘’«»]+|[\s\u200b;"'`“”„‘’«»]+$/g;
const SECRET = /[a-z2-7]{40,}/gi;
const BASE64_WINDOWS = /(?=([A-Za-z0-9+/]{32}))/g; // overlapping
const CAPITALS_MIN = 8; // per window. Random Base64 has 13 on average, and a path has few.
const DER_KEY = /M(?:..CAQ|I..AgE|II...IBA)[A-Za-z0-9+/]{50}/; // a sequence, then a version
// A key has few slashes, and a path has many. A shorter name is suspect only if no suffix follows.
const LONG_NAMES = /[A-Za-z0-9+]{100,}|[A-Za-z0-9+]{40,}(?=[^.]*$)/g;
const THUMBPRINT = /^[0-9A-F]{40}$/;
const FIRST_DIRECTORY = /^\/*[^/]+\//; // never just the root: Base64 can start with slashes
const BASE32 = "abcdefghijklmnopqrstuvwxyz234567";

/** Returns the token, or "". It rereads a file unless the latest read is more recent than `ageMsMax`. */
export type TokenSource = (ageMsMax?: number) => string;

export function fixedToken(text: string | undefined): TokenSource {
  const token = (text || "").trim();
  // Checked here, because the error from `fetch` would quote the token.
  if (/[^ -~]/.test(token)) throw new TypeError("the token must be one line of ASCII text");
  return () => token;
}

/** Throws if the file has no valid token now. A later failure is reported once, until the file is valid again. */
export function tokenInFile(path: string, onError: (error: Error) => void): TokenSource {
  let token = readToken(path);
  let readAt = performance.now();
  let isBroken = false;
  return (ageMsMax = AGE_MS_MAX) => {
    if (performance.now() - readAt < ageMsMax) return token;
    readAt = performance.now();
    try {
      token = readToken(path);
      isBroken = false;
    } catch (error) {
      if (isBroken) return token;
      isBroken = true;
      onError(new Error(`${messageOf(error)}; the previous token stays in use`));
    }
    return token;
  };
}

function readToken(path: string): string {
  let problem = "it must contain exactly one valid token, so check the command that wrote it";
  try {
    const token = stripToken(readText(path));
    if (isToken(token)) return token;
  } catch (error) {
    problem = messageOf(error);
  }
  if (isFileContents(path)) {
    throw new Error("`tokenFile` looks like a file's contents, and is not shown: give the path of the file");
  }
  // Redacted, and without a cause, because the path may be a token that was passed by mistake.
  throw new Error(`cannot use the token file "${path}": ${problem}`.replace(SECRET, "…"));
}

/** Whether `path` names no file, and looks like PEM, Base64 or other text with several lines. */
function isFileContents(path: unknown): boolean {
  const text = String(path); // JavaScript callers may pass a Buffer
  // Only the first directory must exist, because later ones may not have been created yet.
  const isPath = text.startsWith("~/") || existsSync(FIRST_DIRECTORY.exec(text)?.[0] ?? "");
  const isSuspect = (isRandom(text) && !isPath) || hasKeyAsName(text) || /-----BEGIN|\n/.test(text.trim());
  return isSuspect && !existsSync(text);
}

/** Whether a secret seems to have been joined to a directory. */
function hasKeyAsName(path: string): boolean {
  const names = path.match(LONG_NAMES) ?? [];
  return DER_KEY.test(path) || names.some((name) => isRandom(name) && !THUMBPRINT.test(name));
}

function isRandom(text: string): boolean {
  return [...text.matchAll(BASE64_WINDOWS)].some(
    ([, window = ""]) => window.replace(/[^A-Z]/g, "").length >= CAPITALS_MIN,
  );
}

/** Also accepts UTF-16 with a byte-order mark, which Windows PowerShell writes. */
function readText(path: string): string {
  const file = openSync(path, "r");
  try {
    const data = Buffer.alloc(FILE_BYTES_MAX);
    const length = readSync(file, data);
    if (data.readUInt16BE() === 0xfeff) data.swap16();
    return data.toString(data.readUInt16LE() === 0xfeff ? "utf16le" : "utf8", 0, length);
  } finally {
    closeSync(file);
  }
}

/** Removes comments, quotes and an assignment from around a token, as the Python client does. */
function stripToken(text: string): string {
  const lines = text.split(/[\r\n]/).map((line) => line.replace(/#.*/, "").replace(PADDING, ""));
  const assignments = lines.filter((line) => ASSIGNMENT.test(line)); // an env file may set other variables too
  const [line = "", ...others] = assignments.length ? assignments : lines.filter(Boolean);
  return others.length ? "" : line.replace(ASSIGNMENT, "").replace(PADDING, "");
}

/** Verifies the checksum, so that a mistyped token cannot replace a working one. */
function isToken(text: string): boolean {
  const [, name, encoded] = SYNTAX.exec(text) ?? [];
  if (!name || !encoded) return false;
  let bits = 0n;
  for (const digit of encoded.toLowerCase()) bits = bits * 32n + BigInt(BASE32.indexOf(digit));
  const data = Buffer.from(bits.toString(16).padStart(70, "0"), "hex");
  const [secret, checksum] = [data.subarray(0, 32), data.subarray(32)];
  const digest = createHash("sha256").update(`${name}\n`).update(secret).digest();
  return checksum.equals(digest.subarray(0, checksum.length));
}
