// The actions of the file browser and their dialogs.

import { downloadUrl, get, post } from "./api.js";
import { detailsDialog } from "./buckets.js";
import { confirmDialog, contentDialog, formDialog } from "./dialogs.js";
import { h, redraw } from "./dom.js";
import { archiveUrl, downloadSelection, startDownload } from "./downloads.js";
import { count, duration, name, number, size, time } from "./format.js";
import { deletionNote, keepsVersions } from "./keeping.js";
import { fileSequence } from "./listing.js";
import { isBelow, join, leafOf, parentOf, snapshotsOf, splitSnapshot, withSuffix } from "./paths.js";
import { previewDialog } from "./preview.js";
import { isGranted, may, refusal } from "./rights.js";
import { shareDialog } from "./sharing.js";
import { link, prose } from "./widgets.js";

const LISTED_MAX = 8; // names in a confirmation
const OUTAGES = ["offline", "login_required", "no_quorum", "deadline_exceeded", "outcome_unknown", "connection_failed"];

export const pathLink = (path, label = path) => h("a", { href: link("files", { path }) }, name(label));
export const quoted = (text) => `“${name(text)}”`;
const isVersioned = ({ data }, { path }) => Boolean(data?.versioning ?? data?.history ?? data?.versioned?.some((root) => root.path === path));
const subject = (entries) => (entries.length === 1 ? quoted(entries[0].name) : count(entries.length, "item"));

function listed(names) {
  const shown = names.slice(0, LISTED_MAX).map(quoted).join(", ");
  return names.length > LISTED_MAX ? `${shown} and ${number(names.length - LISTED_MAX)} more` : shown;
}

/** Show the outcome of a change in a notice, and load the view again. */
export function report(state, successes, failures = []) {
  state.notice = h("div",
    successes.map((text) => h("p.notice.good", { role: "status" }, text)),
    failures.map((text) => h("p.notice.bad", { role: "alert" }, text)));
  redraw(true);
}

/** Tell the selection that paths no longer exist. */
const announceGone = (paths) => dispatchEvent(new CustomEvent("dfs-gone", { detail: paths }));

/** Delete or move each entry with `change`, and return [[entry, result]] and the error messages. Throw if every change fails. */
async function changeEach(entries, verb, change) {
  const [done, failed] = [[], []];
  for (const entry of entries) {
    try {
      done.push([entry, await change(entry)]);
    } catch (error) {
      failed.push([entry, error]);
      if (OUTAGES.includes(error.code)) break; // each of the rest would wait for its timeout
    }
  }
  if (!done.length) throw failed[0][1];
  announceGone(done.map(([entry]) => entry.path));
  const failures = failed.map(([entry, error]) => [`Could not ${verb} ${quoted(entry.name)}: `, prose(error.message)]);
  const skipped = entries.length - done.length - failed.length;
  return [done, skipped ? [...failures, `Skipped the other ${count(skipped, "item")}.`] : failures];
}

function summary(entries) {
  const detail = (entry) => (entry.type === "directory" ? `${count(entry.file_count, "file")}, ${size(entry.size)}` : size(entry.size));
  return h("ul.summary", entries.slice(0, LISTED_MAX).map((entry) => h("li", h("span", name(entry.name)), h("span.muted", detail(entry)))),
    entries.length > LISTED_MAX && h("li.muted", `and ${entries.length - LISTED_MAX} more`));
}

function deletionOutcomes(done, note) {
  const group = (test, text) => {
    const matching = done.filter(([, result]) => test(result));
    return matching.length ? [text(subject(matching.map(([entry]) => entry)), matching[0][1])] : [];
  };
  return [
    ...group((result) => result.trash_id, (what, { expires_ms }) => [`Moved ${what} to the `, h("a", { href: "#/trash" }, "trash"), `, until ${time(expires_ms)}.`]),
    ...group((result) => result.has_other_links, (what) => `Removed ${what} without the trash, because the content has other hard links.`),
    ...group((result) => !result.trash_id && !result.has_other_links, (what) => (note ? `Deleted ${what}. ${note}` : `Deleted ${what} permanently, except from snapshots.`)),
  ];
}

/** Whether an entry is or contains a versioned directory with files or old versions, which the masters do not delete. */
async function holdsVersions(roots, entry) {
  for (const { path, is_mirrored } of roots) {
    if (is_mirrored || !isBelow(path, entry.path)) continue;
    const root = await get("stat", { path }).catch(() => null); // without an answer, the deletion reports the error
    if (root?.file_count > 0) return true;
  }
  return false;
}

const undeletableNotice = (entries) => h("p.notice.warn",
  `${listed(entries.map((entry) => entry.name))} cannot be deleted. `,
  prose("A versioned directory, and any directory that contains it, stays while it has files or old versions. "
    + "Delete its files, and then their versions with `dfs versions rm`."));

async function remove(state, chosen) {
  const { versioned = [], versioning } = state.data;
  const settings = await get("trash/settings").catch((error) => report(state, [], [prose(error.message)]));
  if (!settings) return;
  const entries = [];
  const undeletable = [];
  for (const entry of chosen) {
    const group = (await holdsVersions(versioned, entry)) ? undeletable : entries;
    group.push(entry);
  }
  if (!entries.length) {
    contentDialog({ title: `Cannot delete ${subject(chosen)}`, content: undeletableNotice(undeletable) });
    return;
  }
  const [isKept, note] = [keepsVersions(versioning), deletionNote(versioning)];
  await confirmDialog({
    title: `Delete ${subject(entries)}?`,
    message: [summary(entries),
      settings.keep_s ? h("p", `Deleted items stay in the trash for ${duration(settings.keep_s)}, and can be restored until then.`)
        : !isKept && h("p.notice.warn", `The trash is disabled on this cluster, so only what a snapshot ${note ? "or a version " : ""}contains can be restored.`),
      note && h("p", note),
      undeletable.length > 0 && undeletableNotice(undeletable)],
    action: settings.keep_s ? "Move to trash" : note ? "Delete" : "Delete permanently",
    isDanger: true,
    async run() {
      const [done, failures] = await changeEach(entries, "delete", ({ path, type }) => post("delete", type === "directory" ? { path, recursive: 1 } : { path }));
      report(state, deletionOutcomes(done, note), failures);
    },
  });
}

function rename(state, entry) {
  const closed = formDialog({
    title: `Rename ${quoted(entry.name)}`,
    fields: [{ name: "name", label: "New name", value: entry.name, required: true }],
    action: "Rename",
    async run(values) {
      if (values.name === entry.name) return;
      const renamed = await post("rename", { path: entry.path, name: values.name });
      announceGone([entry.path]);
      report(state, [`Renamed ${quoted(entry.name)} to ${quoted(renamed.name)}.`]);
    },
  });
  const input = document.activeElement;
  const dot = entry.type === "directory" ? -1 : input.value.lastIndexOf(".");
  input.setSelectionRange(0, dot > 0 ? dot : input.value.length); // typing keeps the extension
  return closed;
}

function move(state, entries) {
  const here = parentOf(entries[0].path);
  const below = state.data.entries.filter((one) => one.type === "directory" && !entries.some(({ path }) => path === one.path));
  const known = new Set([parentOf(here), ...[...below, ...state.session.grants].map((one) => one.path)]);
  const nearby = [...known].filter((path) => path !== here && may(state, "write", path));
  return formDialog({
    title: `Move ${subject(entries)}`,
    message: summary(entries),
    fields: [
      { name: "directory", label: "Destination directory", list: "nearby", base: here, required: true, placeholder: here, hint: "An absolute path, or one relative to this directory. Nothing is replaced." },
      h("datalist", { id: "nearby" }, nearby.map((value) => h("option", { value }))),
    ],
    action: "Move",
    async run({ directory }) {
      const [done, failures] = await changeEach(entries, "move", ({ path }) => post("move", { path, directory }));
      report(state, [[`Moved ${subject(done.map(([entry]) => entry))} to `, pathLink(parentOf(done[0][1].path)), "."]], failures);
    },
  });
}

export function createDirectory(state, parent) {
  return formDialog({
    title: "New directory",
    fields: [{ name: "leaf", label: "Name", base: parent, required: true }],
    action: "Create",
    run: ({ leaf }) => post("directory", { path: join(parent, leaf) }).then((made) => report(state, [["Created ", pathLink(made.path), "."]])),
  });
}

function restore(state, entry) {
  const { directory, snapshot, live } = splitSnapshot(entry.path);
  return confirmDialog({
    title: `Restore ${quoted(live)}?`,
    message: [
      h("p", `The version in the snapshot ${quoted(snapshot)} replaces the current one.`, entry.type === "directory" && " Files that were added since then are removed."),
      h("p", `The current state of ${quoted(directory)} is first saved in a new snapshot, so you can undo this.`)],
    action: "Restore",
    isDanger: true,
    async run() {
      const { path, safety_path } = await post("versions/restore", { path: entry.path });
      report(state, [["Restored ", pathLink(path), ". The previous state is in the snapshot ", pathLink(safety_path, leafOf(safety_path)), "."]]);
    },
  });
}

async function restoreCopy(state, entry) {
  const { snapshot, live } = splitSnapshot(entry.path);
  const isTaken = await get("stat", { path: live }).then(() => true, () => false);
  const suffixed = entry.type === "directory" ? `${live} (${snapshot})` : withSuffix(live, snapshot);
  const value = live === "/" || !may(state, "append", parentOf(live)) ? join(live, snapshot) : isTaken ? suffixed : live;
  await formDialog({
    title: `Restore a copy of ${quoted(live)}`,
    fields: [{ name: "target", label: "New path", value, base: "/", required: true, hint: `The copy comes from the snapshot ${quoted(snapshot)}. Nothing is replaced.` }],
    action: "Restore a copy",
    async run({ target }) {
      const { path } = await post("versions/copy", { path: entry.path, target });
      report(state, [["Restored a copy as ", pathLink(path), "."]]);
    },
  });
}

/** Show a file. In the listing of a directory, the preview steps to the other files. */
export const preview = ({ data, query }, { path }) => previewDialog(path, data?.self?.type === "directory" ? fileSequence({ ...query, path: data.self.path }, data) : null);

export function reportFailedDownload(state, { message }) {
  if (document.querySelector("dialog[open]")) { // it would cover a notice
    contentDialog({ title: "The download failed", content: h("p.notice.bad", { role: "alert" }, prose(message)) });
  } else {
    report(state, [], [["The download failed. ", prose(message)]]);
  }
}

/** Handle a click anywhere in the page: if it is on a link that downloads from the cluster, report a refusal. */
export function onDownloadClick(state, event) {
  const anchor = event.target.closest('a[download][href^="/api/"]');
  if (!anchor) return;
  event.preventDefault();
  startDownload(anchor.href).catch((error) => reportFailedDownload(state, error));
}

async function download(state, entries) {
  const directory = parentOf(entries[0].path);
  try {
    const missing = await downloadSelection(directory, entries.map((entry) => entry.name));
    if (!missing.length) return;
    announceGone(missing.map((leaf) => join(directory, leaf)));
    const fact = missing.length === 1 ? "no longer exists, and is" : "no longer exist, and are";
    report(state, [], [`Nothing was downloaded: ${listed(missing)} ${fact} no longer selected.`]);
  } catch (error) {
    reportFailedDownload(state, error);
  }
}

/** Return the actions that apply to several entries, in the form that `openMenu` takes. */
export const selectionActions = (state, entries) => [
  { label: "Download archive", run: () => download(state, entries), refusal: refusal(state, parentOf(entries[0].path), "read", "list") },
  ...(splitSnapshot(entries[0].path) ? [] : changingActions(state, entries)),
];

const changeRefusal = (state, { path }) => refusal(state, parentOf(path), "write");
const changingActions = (state, entries) => [
  { label: "Move…", run: () => move(state, entries), refusal: changeRefusal(state, entries[0]) },
  { label: "Delete…", run: () => remove(state, entries), refusal: changeRefusal(state, entries[0]), isDanger: true },
];

export const restoreActions = (state, entry) => [
  { label: "Restore…", run: () => restore(state, entry), refusal: !state.session.is_operator && "Only the operator can restore in place" },
  { label: "Restore a copy…", run: () => restoreCopy(state, entry), refusal: refusal(state, entry.path, "read", "append") },
];

export function readingActions(state, entry) {
  const { path, type } = entry;
  return [
    type === "file" && { label: "Preview", run: () => preview(state, entry) },
    type === "file" && { label: "Details", run: () => detailsDialog(path) },
    type === "file" && { label: "Download", href: downloadUrl(path) },
    type === "directory" && { label: "Download archive", href: archiveUrl(path) },
    (type === "file" || type === "directory") && { label: "Share…", run: () => shareDialog(state, entry) },
  ].filter(Boolean).map((action) => ({ ...action, refusal: refusal(state, path, "read", type === "directory" ? "list" : "read") }));
}

export function entryActions(state, entry) {
  const saved = splitSnapshot(entry.path);
  const changing = [{ label: "Rename…", run: () => rename(state, entry), refusal: changeRefusal(state, entry) }, ...changingActions(state, [entry])];
  return [
    ...readingActions(state, entry),
    entry.type !== "link" && may(state, "list", entry.path) && { label: isVersioned(state, entry) ? "Versions" : "Versions in snapshots", href: link("files", { path: snapshotsOf(saved?.live ?? entry.path) }) },
    ...(saved ? restoreActions(state, entry) : isGranted(state, parentOf(entry.path)) ? changing : []),
  ];
}
