// The upload queue. An existing file is replaced only on request, and only in the version that the user was shown.
// A row keeps its place and its height until the user asks for other rows.

import { get, post } from "./api.js";
import { h, redraw } from "./dom.js";
import { count, name, percent, size, time } from "./format.js";
import { keepsVersions, replacementNote } from "./keeping.js";
import { join } from "./paths.js";
import { discardSaved, patiently, send } from "./sending.js";
import { bar, button, card, link, prose } from "./widgets.js";

const PARALLEL_MAX = 3;
const ROWS_MAX = 20; // and as many again for the files that need an answer
const NEEDS_ANSWER = ["exists", "failed"];
const ACTIVE = ["sending", "waiting"];

let uploads = [];
let rows = new Set(); // the uploads that are shown, in order
const waiting = new Set();
const walks = new Set(); // an AbortController for each dropped entry that is being read
const discards = new Map(); // by path, the same for the removal of what a cancelled upload has saved
let sendingCount = 0;
let serial = 0;
let user = null;
let trash = null; // its settings, once a file exists

const inState = (...states) => uploads.filter((upload) => states.includes(upload.state));
export const isActive = () => sendingCount > 0 || waiting.size > 0 || walks.size > 0;

function update(upload, changes) {
  if (changes.isReconnecting && !isStoppable(upload)) upload.mayBeStored = true;
  Object.assign(upload, changes);
  if (upload.isUnwanted && isStoppable(upload)) upload.controller.abort();
  if (NEEDS_ANSWER.includes(upload.state) && rows.size < 2 * ROWS_MAX) rows.add(upload);
  redraw();
}

function append(path, file) {
  const upload = { id: `upload-${++serial}`, path, file, user, sent: 0 };
  uploads.push(upload);
  if (rows.size < ROWS_MAX) rows.add(upload);
  return upload;
}

/** Queue a file. `relativePath` can have directories, which are created. */
export const add = (directory, file, relativePath = file.name) => enqueue(append(join(directory, relativePath), file), 0);

function enqueue(upload, version) {
  update(upload, { state: "waiting", version });
  waiting.add(upload);
  startNext();
}

/** Queue a dropped file, or a dropped directory with everything in it. */
export async function addEntry(directory, entry) {
  const controller = new AbortController();
  walks.add(controller);
  await walk(directory, entry, controller.signal);
  walks.delete(controller);
  redraw(true);
}

async function walk(directory, entry, signal) {
  const path = join(directory, entry.name);
  try {
    if (entry.isFile) {
      const file = await new Promise((resolve, reject) => entry.file(resolve, reject));
      signal.throwIfAborted();
      return add(directory, file);
    }
    await patiently(() => post("directory", { path, parents: 1 }), user, signal);
    const reader = entry.createReader();
    const readBatch = () => new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    for (let batch = await readBatch(); batch.length; batch = await readBatch()) {
      for (const child of batch) {
        signal.throwIfAborted();
        await walk(path, child, signal);
      }
    }
  } catch (error) {
    if (!signal.aborted) update(append(path, null), { state: "failed", message: error.message });
  }
}

function startNext() {
  for (const upload of waiting) {
    if (sendingCount >= PARALLEL_MAX) break;
    waiting.delete(upload);
    run(upload);
  }
}

async function run(upload) {
  const controller = new AbortController();
  discards.get(upload.path)?.abort();
  sendingCount++;
  update(upload, { state: "sending", sent: 0, isReconnecting: false, isFinishing: false, isUnwanted: false, controller });
  try {
    const existing = await send(upload, controller.signal, (changes) => update(upload, changes));
    if (existing) trash ??= await get("trash/settings");
    update(upload, { state: existing ? "exists" : "done", existing });
  } catch (error) {
    if (controller.signal.aborted) discard(upload);
    const message = error.name === "NotReadableError" ? "the local file has changed; choose it again" : error.message;
    update(upload, { state: controller.signal.aborted ? "cancelled" : "failed", message });
  }
  sendingCount--;
  startNext();
  if (!isActive()) redraw(true);
}

function discard(upload) {
  const controller = new AbortController();
  discards.set(upload.path, controller);
  discardSaved(upload, controller.signal);
}

/**
 * A request that may be complete is left to finish, so that its row tells what has happened. The browser can be one
 * report ahead of `sent`, and `stride` is the size of the last one.
 */
const isStoppable = ({ file, sent, stride, isFinishing }) => !isFinishing || file.size - sent > 2 * stride;

function cancel(upload) {
  if (waiting.delete(upload)) update(upload, { state: "cancelled" });
  else update(upload, { isUnwanted: true });
}

function cancelAll() {
  walks.forEach((controller) => controller.abort());
  inState(...ACTIVE).forEach(cancel);
}

function clear() {
  walks.forEach((controller) => controller.abort());
  waiting.clear();
  inState("sending").forEach((upload) => upload.controller.abort());
  uploads = [];
  rows = new Set();
  trash = null;
  redraw();
}

/** The queue belongs to one user, and waits while that user's session has expired. Logging out passes null. */
export function setUser(current) {
  if (current !== user) clear();
  user = current;
}

function showUnfinished() {
  rows = new Set([...NEEDS_ANSWER, ...ACTIVE].flatMap((state) => inState(state)).slice(0, ROWS_MAX));
  redraw();
}

const noteOn = (existing) => replacementNote(existing.versioning, trash?.keeps_replaced);
const skip = (upload) => upload.state === "exists" && update(upload, { state: "skipped" });
const replace = (upload, { version }) => upload.state === "exists" && enqueue(upload, version);

/** Offer one answer for the conflicts that the page counts. A later conflict, or a changed file, is asked about again. */
function conflictBar(mayReplaceAt) {
  const conflicts = new Map(inState("exists").map((upload) => [upload, upload.existing]));
  if (conflicts.size < 2) return h("div", { id: "conflicts", hidden: true });
  const mayReplace = [...conflicts.keys()].every(({ path }) => mayReplaceAt(path));
  const notes = Map.groupBy(conflicts.values(), noteOn);
  const describe = ([note, files]) => (notes.size > 1 ? ` For ${count(files.length, "file")}: ${note}` : ` ${note}`);
  const forAll = (answer) => () => conflicts.forEach((existing, upload) => answer(upload, existing));
  return h("div.notice.warn.banner", { id: "conflicts" },
    h("p", h("strong", `${count(conflicts.size, "file")} already exist.`), mayReplace && [...notes].map(describe)),
    button("Skip all", forAll(skip)),
    mayReplace && button("Replace all", forAll(replace), { class: "danger" }));
}

function progress({ file, sent, isReconnecting, isUnwanted }) {
  const text = `${percent(sent, file.size)} of ${size(file.size)}`;
  const note = isReconnecting ? ". Waiting for the connection…" : isUnwanted && ". It may be too late to cancel.";
  return [bar(file.size, [sent, "accent"]), text, note];
}

function outcome({ path, file, replaced }) {
  const isInTrash = replaced && trash?.keeps_replaced && !keepsVersions(replaced.versioning);
  const toTrash = h("a", { href: link("trash", { search: path }) }, "trash");
  return [`Stored, ${size(file.size)}`, isInTrash && [". The old content is in the ", toTrash, "."]];
}

/** Return the text of a row, followed by its buttons. */
function describe(upload, mayReplace) {
  const { existing } = upload;
  const doubt = upload.mayBeStored ? "The connection was lost at the end, so this upload may have stored it." : "";
  const cancelButton = button("Cancel", () => cancel(upload));
  switch (upload.state) {
    case "waiting": return ["Waiting", cancelButton];
    case "sending": return [progress(upload), upload.sent < upload.file.size && !upload.isUnwanted && cancelButton];
    case "done": return [outcome(upload)];
    case "skipped": return [["Skipped", doubt && `. ${doubt}`]];
    case "cancelled": return [["Cancelled", doubt && `. ${doubt}`]];
    case "failed": return [[prose(upload.message), doubt && `. ${doubt}`], upload.file && button("Retry", () => enqueue(upload, upload.version))];
    case "exists": {
      const note = mayReplace ? noteOn(existing) : "Your key lacks the “write” right to replace it.";
      return [`Already exists (${size(existing.size)}, ${time(existing.mtime_ms)}). ${doubt && `${doubt} `}${note}`,
        button("Skip", () => skip(upload)),
        mayReplace && button("Replace", () => replace(upload, existing), { class: "danger" })];
    }
  }
}

function row(upload, mayReplace) {
  const [text, ...buttons] = describe(upload, mayReplace);
  // The ID keeps a focused button from being reused for another file, or for another answer.
  return h(`li.${upload.state}`, { id: `${upload.id}-${upload.state}` },
    h("div", h("strong", name(upload.path)), h("p", text)), buttons);
}

function otherRows() {
  const hidden = inState(...NEEDS_ANSWER, ...ACTIVE).filter((upload) => !rows.has(upload));
  const failed = inState("failed");
  return h("p.others", { hidden: !hidden.length && failed.length < 2 },
    hidden.length > 0 && [`${count(hidden.length, "unfinished file")} not shown. `, button("Show unfinished", showUnfinished)],
    failed.length > 1 && button(`Retry ${count(failed.length, "file")}`, () => retryAll(failed), { id: "retry-all" }));
}

function retryAll(failed) {
  for (const upload of failed) if (upload.file && upload.state === "failed") enqueue(upload, upload.version);
}

/** Render the queue. `mayReplaceAt` takes a path, because the uploads can be in several grants. */
export function render(mayReplaceAt) {
  if (!uploads.length && !walks.size) return h("div", { hidden: true });
  const total = uploads.length - inState("skipped").length;
  const title = `${inState("done").length} of ${count(total, "file")} uploaded`;
  const action = isActive() ? button("Cancel all", cancelAll, { id: "cancel-all" }) : button("Clear", clear, { id: "clear" });
  const list = h("ul", { id: "uploads" }, [...rows].map((upload) => row(upload, mayReplaceAt(upload.path))));
  return h("div", card(title, action, list, otherRows(), conflictBar(mayReplaceAt)));
}

addEventListener("beforeunload", (event) => isActive() && event.preventDefault());
