// The upload queue. An existing file is replaced only on request, and only in the version that the user was shown.

import { get, post, put } from "./api.js";
import { h, redraw } from "./dom.js";
import { count, name, percent, size, time } from "./format.js";
import { replacementNote } from "./keeping.js";
import { join } from "./paths.js";
import { bar, button, card, prose } from "./widgets.js";

const PARALLEL_MAX = 3;
const ROWS_MAX = 20;
const ORDER = ["exists", "failed", "sending", "waiting", "done"];
let uploads = [];

const inState = (...states) => uploads.filter((upload) => states.includes(upload.state));

export function add(directory, file) {
  uploads.push({ path: join(directory, file.name), file, state: "waiting", sent: 0, version: 0 });
  startNext();
}

/** Queue a dropped file, or a dropped directory with everything in it. */
export async function addEntry(directory, entry) {
  const path = join(directory, entry.name);
  try {
    if (entry.isFile) return add(directory, await new Promise((...done) => entry.file(...done)));
    await post("directory", { path, parents: 1 });
    const reader = entry.createReader();
    for (let batch; (batch = await new Promise((...done) => reader.readEntries(...done))).length; ) {
      for (const child of batch) await addEntry(path, child);
    }
  } catch (error) {
    uploads.push({ path, state: "failed", message: error.message });
  }
  redraw(true);
}

export function clear(states = ORDER) {
  const removed = new Set(inState(...states));
  uploads = uploads.filter((upload) => !removed.has(upload));
  removed.forEach((upload) => upload.abort?.abort());
  redraw();
}

function startNext() {
  inState("waiting").slice(0, PARALLEL_MAX - inState("sending").length).forEach(send);
  redraw();
}

async function send(upload) {
  Object.assign(upload, { state: "sending", sent: 0, abort: new AbortController() });
  const { path, version, abort: { signal } } = upload;
  try {
    // This check only saves sending the data in vain; the masters refuse a conflict in any case.
    upload.existing = await get("stat", { path }).catch(() => null);
    if (signal.aborted) throw new Error("cancelled");
    if (upload.existing?.type === "file" && upload.existing.version !== version) upload.state = "exists";
    else {
      await put({ path, version: upload.existing ? version : 0 }, upload.file, (sent) => ((upload.sent = sent), redraw()), signal);
      upload.state = "done";
    }
  } catch (error) {
    Object.assign(upload, { state: "failed", message: error.message });
  }
  startNext();
  if (!inState("waiting", "sending").length) redraw(true);
}

const requeue = (upload, version) => Object.assign(upload, { state: "waiting", version });

/** Offer one answer for the conflicts that the page counts. A later conflict, or a changed file, is asked about again. */
function conflictBar(mayReplace) {
  const conflicts = new Map(inState("exists").map((upload) => [upload, upload.existing]));
  const notes = Map.groupBy(conflicts.values(), ({ versioning }) => replacementNote(versioning));
  const replaceAll = () => (conflicts.forEach(({ version }, upload) => upload.state === "exists" && requeue(upload, version)), startNext());
  return h("div.notice.warn.banner", { id: "conflicts", hidden: conflicts.size < 2 }, conflicts.size > 1 && [
    h("p", h("strong", `${count(conflicts.size, "file")} already exist.`), mayReplace && [...notes].map(([note, files]) => ` ${notes.size > 1 ? `For ${count(files.length, "file")}: ` : ""}${note}`)),
    button("Skip all", () => clear(["exists"])), mayReplace && button("Replace all", replaceAll, { class: "danger" })]);
}

function row(upload, mayReplace) {
  const again = (version) => () => (requeue(upload, version), startNext());
  const skip = () => ((uploads = uploads.filter((other) => other !== upload)), redraw());
  const { file, sent, existing } = upload;
  const [detail, ...actions] = {
    waiting: () => ["Waiting"],
    sending: () => [[bar(file.size, [sent, "accent"]), `${percent(sent, file.size)} of ${size(file.size)}`],
      sent < file.size && button("Cancel", () => upload.abort.abort())], // once all is sent, the commit cannot be stopped
    done: () => [`Stored, ${size(file.size)}`],
    failed: () => [prose(upload.message), file && button("Retry", again(0))],
    exists: () => [`Already exists (${size(existing.size)}, ${time(existing.mtime_ms)}). ${mayReplace ? replacementNote(existing.versioning) : "Your key lacks the “write” right to replace it."}`,
      button("Skip", skip), mayReplace && button("Replace", again(existing.version), { class: "danger" })],
  }[upload.state]();
  // The ID keeps a focused button from being reused for another file.
  upload.id ??= `upload-${Math.random()}`;
  return h(`li.${upload.state}`, { id: upload.id }, h("div", h("strong", name(upload.path)), h("p", detail)), actions);
}

/** Render the queue. `mayReplace` takes a path, because the uploads can be in several grants. */
export function render(mayReplace) {
  if (!uploads.length) return h("div", { hidden: true });
  const shown = ORDER.flatMap((state) => inState(state)).slice(0, ROWS_MAX);
  const action = inState("waiting", "sending").length ? button("Cancel all", () => clear(["waiting", "sending"])) : button("Clear", () => clear());
  return h("div", card(`${inState("done").length} of ${count(uploads.length, "file")} uploaded`, action, conflictBar(inState("exists").every(({ path }) => mayReplace(path))), h("ul", { id: "uploads" }, shown.map((upload) => row(upload, mayReplace(upload.path))))));
}

addEventListener("beforeunload", (event) => inState("waiting", "sending").length && event.preventDefault());
