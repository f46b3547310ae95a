// The file browser, versions and the trash. The directory, order, filter and page are in the URL, so Back and bookmarks work.

import { createDirectory, entryActions, pathLink, preview, quoted, readingActions, report, restoreActions } from "./actions.js";
import { get, post } from "./api.js";
import { markBadges, markNotice, settingsDialog } from "./buckets.js";
import { confirmDialog } from "./dialogs.js";
import { h, redraw } from "./dom.js";
import { count, duration, name, size, time, versionTime } from "./format.js";
import { listedTotals, loadHistory, restoreToTime, restoreVersion, versionActions, versionBadges, versionedBadge, versioningNotice } from "./history.js";
import { loadEntries } from "./listing.js";
import { openMenu } from "./menu.js";
import { isBelow, leafOf, parentOf, snapshotsOf, splitSnapshot } from "./paths.js";
import { directoryOf, isGranted, may, mayBrowse } from "./rights.js";
import { entryCheckbox, isSelected, pageCheckbox, refreshSelection, selectionBar } from "./selection.js";
import { endLinkDialog } from "./sharing.js";
import * as uploads from "./uploads.js";
import { directorySettingsDialog } from "./versioning.js";
import { actionButton, button, empty, icon, link, prose, table, wrapped } from "./widgets.js";

const POLLED_SCAN_MAX = 1000; // entries; a larger tree is polled only while it is unfiltered and sorted by ascending name
const orderOf = ({ query }) => ({ sort: query.sort ?? "name", order: query.order ?? "asc" });
const isByName = ({ sort, order }) => sort === "name" && order === "asc";
const isVersionList = (path) => splitSnapshot(path) !== null && !splitSnapshot(path).snapshot;
const previous = new Map(); // by the URL of a page, the URL of the page before it
const filterOf = ({ query }) => (query.filter ? { filter: query.filter } : {});
const listingOf = (state) => ({ ...state.query, path: directoryOf(state) });
// Back and "Show all" change the filter, but rendering keeps what the user has typed.
addEventListener("hashchange", () => document.querySelectorAll("#filter input").forEach((input) => (input.value = new URLSearchParams(location.hash.split("?")[1]).get("filter") ?? "")));

function search(label, value, go, id = null) {
  const onsubmit = (event) => (event.preventDefault(), (location.hash = go(event.target.elements.text.value)));
  return h("form.search", { id, onsubmit }, h("input", { name: "text", type: "search", value, placeholder: label, "aria-label": label, autocomplete: "off" }));
}

function pager(data, first, next) {
  const here = location.hash;
  const step = (label, href, onclick) => (href ? h("a.button", { href, onclick }, label) : h("a.button", { "aria-disabled": "true" }, label));
  if (!first && !data.has_more) return null;
  return h("nav.pager", { "aria-label": "Pages" }, step("First", first), step("Previous", first && previous.get(here)),
    step("Next", data.has_more && next(data.entries.at(-1)), (event) => void previous.set(event.currentTarget.hash, here)));
}

function crumbs(session, path, versions = "Snapshots") {
  const [trail, root] = [[path], session.shows_ancestors ? "/" : session.root];
  while (trail[0].length > root.length) trail.unshift(parentOf(trail[0]));
  const label = (part, index) => (index ? leafOf(part).replace(/^\.snapshot$/, versions) : part === "/" ? "All files" : part);
  return h("nav.crumbs", { "aria-label": "Path" }, trail.map((part, index) => pathLink(part, label(part, index))));
}

/** Render a link to each grant. The hidden element keeps the positions of the following ones. */
function grantLinks({ grants }, path) {
  const current = grants.filter((grant) => isBelow(path, grant.path)).sort((one, other) => one.path.length - other.path.length).at(-1);
  return h("nav", { id: "grants", hidden: grants.length < 2, "aria-label": "Your directories" }, grants.length > 1 && grants.map((grant) =>
    h("a.button", { href: link("files", { path: grant.path }), title: grant.rights.join(", "), "aria-current": grant === current && "true" }, name(grant.path))));
}

/** The ID keeps a focused button from being reused for another entry. */
function menuButton(state, entry, label = entry.name, actions = entryActions) {
  if (!isGranted(state, entry.path)) return null; // an ancestor of a grant can only be opened
  const dots = h("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: "M5 12h0M12 12h0M19 12h0" }));
  return button(dots, (event) => openMenu(event.currentTarget, actions(state, entry)),
    { id: `actions ${entry.path}`, class: "more", "aria-label": `Actions for ${name(label)}`, "aria-haspopup": "menu" });
}

function entryLink(state, entry, label = entry.name) {
  const content = [icon(entry.type), h("span", name(label))];
  if (entry.type === "file" && may(state, "read", entry.path)) return button(content, () => preview(state, entry), { class: "entry", "aria-haspopup": "dialog" });
  if (entry.type !== "directory" && entry.type !== "link") return h("span.entry", content);
  const order = orderOf(state);
  return h("a.entry", { href: link("files", { path: entry.path, ...(isByName(order) ? {} : order) }) }, content);
}

const markOf = ({ self, marks }, entry) => (entry === self ? marks.self : Object.hasOwn(marks.entries, entry.name) ? marks.entries[entry.name] : null);

function totalsText({ self, versioning, versioned }) {
  const totals = listedTotals(self, versioning ? [versioning] : versioned);
  return `${count(totals.file_count, "file")}, ${size(totals.size)} in total${totals.old_size ? `, and ${size(totals.old_size)} in old versions` : ""}. `;
}

function fileRow(state, entry, isSelectable) {
  const { versioned } = state.data;
  const note = entry.name === ".s3-uploads" ? "Unfinished S3 uploads" : entry.name.endsWith(".upload.dfs-part") ? "Unfinished upload" : entry.type === "directory" ? count(listedTotals(entry, versioned).file_count, "file") : entry.type === "link" ? `→ ${name(entry.link)}` : entry.type === "file" ? count(entry.replication, "replica") : entry.type;
  return h(`tr.${isSelected(entry) ? "selected" : ""}`,
    isSelectable && h("td.select", entryCheckbox(`Select ${name(entry.name)}`, entry)),
    h("td.grow", h("div.named", entryLink(state, entry), markBadges(markOf(state.data, entry)), versionedBadge(versioned.find(({ path }) => path === entry.path))), h("span.muted.narrow", time(entry.mtime_ms))), h("td.wide.muted", note), h("td.num.wide.muted", time(entry.mtime_ms)), h("td.num", size(entry.size)),
    h("td.actions", menuButton(state, entry)));
}

/** Render a link that sorts by a column, or reverses the order. Sizes and times start with the largest. */
function sortLink(state, sort, title) {
  const current = orderOf(state);
  const order = (current.sort === sort ? current.order === "asc" : sort !== "name") ? "desc" : "asc";
  return h(`a.sort.${current.sort === sort ? current.order : ""}`, { href: link("files", { path: directoryOf(state), sort, order, ...filterOf(state) }) }, title);
}

function fileTable(state, entries, isSelectable) {
  const { sort, order } = orderOf(state);
  const header = (classes, column, ...content) => h(`th.${classes}`, { scope: "col", "aria-sort": column === sort && `${order}ending` }, content);
  return h("div.scroll", h("table", { id: "files" },
    h("thead", h("tr",
      isSelectable && header("select", null, pageCheckbox("Select all on this page", entries)),
      header("grow", "name", sortLink(state, "name", "Name"), h("span.narrow", sortLink(state, "time", "Modified"))),
      header("wide", null, "Details"), header("num.wide", "time", sortLink(state, "time", "Modified")), header("num", "size", sortLink(state, "size", "Size")),
      header("actions", null, h("span.unseen", "Actions"), state.data?.self?.type === "directory" && !state.query.filter && menuButton(state, state.data.self, "this directory", readingActions)))),
    h("tbody", entries.map((entry) => fileRow(state, entry, isSelectable)))));
}

function uploadActions(state, path) {
  const onchange = ({ target }) => {
    for (const file of target.files) uploads.add(path, file, file.webkitRelativePath || file.name);
    target.value = "";
  };
  const opener = (id) => () => document.getElementById(id).click();
  return [button("New directory", () => createDirectory(state, path)),
    button("Upload directory", opener("folder-chooser")), button("Upload", opener("chooser"), { class: "primary" }),
    h("input", { id: "folder-chooser", type: "file", webkitdirectory: true, hidden: true, onchange }),
    h("input", { id: "chooser", type: "file", multiple: true, hidden: true, onchange })];
}

function snapshotBanner(state, { snapshot, live }) {
  const actions = state.data?.self ? restoreActions(state, state.data.self).filter(({ refusal }) => !refusal) : [];
  return h("div.notice.accent.banner", h("p", "This is ", pathLink(live), " as it was in the snapshot ", h("strong", name(snapshot)), ". It is read-only."), actions.map(actionButton));
}

/** The hidden element keeps the positions of the following ones. */
function filterNotice(path, order, filter) {
  return h("p.filtered", { hidden: !filter, role: "status" }, filter && [`Only names that contain ${quoted(filter)} are shown. `, h("a", { href: link("files", { path, ...order }) }, "Show all")]);
}

function unavailable(state) {
  if (!mayBrowse(state)) return empty(isGranted(state, directoryOf(state)) ? "Your key may not list files here." : "Your key has no access to this path.");
  if (state.data?.refusal) return empty([prose(state.data.refusal), ". ", h("a", { href: link("files", { path: directoryOf(state), ...filterOf(state) }) }, "Sort by name")]);
  return empty(state.errors.data ? "The directory cannot be shown." : "Loading…");
}

/** The button is disabled until the directory has loaded, so that the buttons beside it do not move then. */
function settingsButton(state, path) {
  if (splitSnapshot(path) || !["read", "list", "write"].every((right) => may(state, right))) return null;
  if (state.data?.marks?.is_configurable) return button("Bucket settings", () => settingsDialog(path));
  return button("Settings", () => directorySettingsDialog(path), { disabled: state.data?.self?.type !== "directory" });
}

function directoryView(state) {
  const [data, query] = [state.data?.self ? state.data : null, state.query];
  const [path, order, isWritable] = [directoryOf(state), orderOf(state), files.dropTarget(state)];
  const [saved, versions] = [splitSnapshot(path), data?.versioning ? "Versions" : "Snapshots"];
  const entries = !data ? [] : data.self.type === "directory" ? data.entries : [data.self];
  const firstPage = { path, ...order, ...filterOf(state) };
  refreshSelection(state, listingOf(state), entries);
  // The header is there even without entries, so that a link in it keeps the focus while the new order loads.
  const listing = [mayBrowse(state) && fileTable(state, entries, may(state, "list") && (may(state, "read") || (!saved && may(state, "write")))),
    !data ? unavailable(state) : !entries.length && empty(query.after ? "No more entries." : query.filter ? "No name matches." : "This directory is empty.")];
  return [
    h("div.toolbar", { id: link("files", { path }) }, crumbs(state.session, path),
      mayBrowse(state) && search("Filter by name", query.filter, (filter) => link("files", { path, ...order, ...(filter && { filter }) }), "filter"),
      may(state, "list") && h("a.button", { href: link("files", { path: snapshotsOf(saved?.live ?? path) }), "aria-label": `${versions} of this path` }, versions),
      button("End a share link…", () => endLinkDialog()),
      isWritable && uploadActions(state, path),
      settingsButton(state, path)),
    grantLinks(state.session, path),
    markNotice(state.data?.marks?.self),
    versioningNotice(data?.versioning),
    saved ? snapshotBanner(state, saved) : uploads.render((target) => may(state, "write", target)),
    filterNotice(path, order, query.filter),
    h("section.card.listing", listing, h("footer",
      h("span.muted", data?.self.type === "directory" && totalsText(data), isWritable && h("span.wide", "Drop files or directories to upload them.")),
      data && pager(data, query.after && link("files", firstPage), () => link("files", { ...firstPage, ...data.next })))),
    selectionBar(state, listingOf(state)),
  ];
}

function versionRow(state, { name: snapshot, directory, created_ms, entry }) {
  const label = entry ? entryLink(state, entry, snapshot) : h("span.entry.muted", icon("file"), h("span", name(snapshot)));
  return [[label, h("span.muted.narrow", versionTime(created_ms))], h("span.muted", wrapped(directory)), h("span.muted", versionTime(created_ms)), entry ? h("span.muted", time(entry.mtime_ms)) : "",
    entry ? size(entry.size) : h("span.muted", "Absent"), entry && menuButton(state, entry, snapshot)];
}

function historyRow(state, version) {
  const { entry, id } = version, label = versionTime(version.time_ms);
  return [h("div.named", entry ? entryLink(state, entry, label) : h("span.entry.muted", icon("file"), h("span", label)), versionBadges(version)),
    h("code.muted", id), entry ? size(entry.size) : "", entry && menuButton(state, entry, `version ${id}`, () => versionActions(state, version))];
}

function deletedRow(state, { path, name: leaf, type, deleted_ms }) {
  const run = () => restoreVersion(state, { path }).catch((error) => report(state, [], [prose(error.message)]));
  return [h("a.entry", { href: link("files", { path: snapshotsOf(path) }) }, icon(type), h("span", name(leaf))), deleted_ms ? h("span.muted", versionTime(deleted_ms)) : "",
    type === "file" && may(state, "read", path) && may(state, "append", path) && button("Restore", run, { id: `restore ${path}`, "aria-label": `Restore ${name(leaf)}` })];
}

/** Render the versions of a file, and the deleted entries of a directory. A path can have been both. */
function historyCards(state, history) {
  const [path, { after, start }, { deleted }] = [directoryOf(state), state.query, history];
  return [
    versioningNotice(history.root),
    history.entries.length > 0 && h("section.card.listing", table("history", ["Version|grow", "ID|wide", "Size|num", "|actions"], history.entries.map((version) => historyRow(state, version))),
      h("footer", h("span.muted", "The versions of this file, newest first."), pager(history, after && link("files", { path }), (last) => link("files", { path, after: last.id })))),
    (deleted.entries.length > 0 || deleted.has_more || !history.entries.length) && h("section.card.listing",
      deleted.entries.length ? table("deleted", ["Deleted entry|grow", "Deleted|num wide", "|num"], deleted.entries.map((entry) => deletedRow(state, entry)))
        : empty(deleted.has_more || start ? "This part of the directory has no deleted files." : "No deleted file is kept here."),
      h("footer", h("span.muted", "Open an entry to see its versions."),
        pager(deleted, start && link("files", { path }), () => link("files", { path, start: deleted.next })))),
  ];
}

function versionsView(state) {
  const { data, query } = state;
  const path = directoryOf(state);
  const columns = ["Snapshot|grow", "Snapshot of|wide", "Taken|num wide", "Modified|num wide", "Size|num", "|actions"];
  const listing = !data ? unavailable(state) : data.entries.length ? table("versions", columns, data.entries.map((version) => versionRow(state, version)))
    : empty(may(state, "list", "/") ? "Neither this path nor a directory above it has a snapshot. The operator can create one."
      : "Your directory has no snapshot that covers this path. Only the operator can see those of the directories above it.");
  return [
    h("div.toolbar", crumbs(state.session, path, data?.history ? "Versions" : "Snapshots"),
      data?.history && may(state, "read") && may(state, "write") && button("Restore to a time…", () => restoreToTime(state, splitSnapshot(path).live))),
    data?.history && historyCards(state, data.history),
    data?.trash.length > 0 && h("section.card.listing", trashTable(state, data.trash),
      h("footer", h("span.muted", "In the trash: this path, or a directory that contained it. Restoring never replaces an existing file."))),
    (!data?.history || data.entries.length > 0) && h("section.card.listing", listing, h("footer", h("span.muted", "The snapshots of this path and of the directories above it, newest first."),
      data && pager(data, query.skip && link("files", { path }), () => link("files", { path, skip: Number(query.skip ?? 0) + data.entries.length })))),
  ];
}

/** Load a page of a directory or of versions. `isCostly` means that the dashboard reads a long list for each load. */
async function loadPage(state) {
  const [path, query, isScanned] = [directoryOf(state), state.query, !isByName(orderOf(state)) || Boolean(state.query.filter)];
  if (isVersionList(path)) {
    const { live } = splitSnapshot(path), history = await loadHistory(live, query);
    return { ...(await get("versions", { ...query, path: live, ...(history && { distinct: 1 }) })), history, isCostly: true };
  }
  try {
    const data = await loadEntries(listingOf(state), () => state.query !== query);
    return { ...data, isCostly: isScanned && data.self.file_count + data.self.directory_count > POLLED_SCAN_MAX };
  } catch (error) {
    if (error.code !== "limit_exceeded") throw error;
    return { refusal: error.message, isCostly: true }; // not an error, which the page would retry
  }
}

// A key without the right `list` still learns whether its uploads are public.
const loadMarks = async (state, path) => (isVersionList(path) || !isGranted(state, path) ? null : get("marks", { path }).then((marks) => ({ marks }), () => null));

export const files = {
  title: "Files",
  load: (state) => (mayBrowse(state) ? loadPage(state) : loadMarks(state, directoryOf(state))),
  dropTarget: (state) => may(state, "append") && state.data?.self?.type !== "file" && !splitSnapshot(directoryOf(state)) && directoryOf(state),
  render(state) {
    files.isLoadedOnce = Boolean(state.data?.isCostly);
    return isVersionList(directoryOf(state)) ? versionsView(state) : directoryView(state);
  },
};

/** Restore an entry. A file that has its path now takes its place in the trash, if the user agrees. */
async function restoreFromTrash(state, { path, type, trash_id }) {
  async function restore() {
    await post("restore", { path, trash_id });
    report(state, [["Restored ", pathLink(parentOf(path), path)]]);
  }
  try {
    await restore();
  } catch (error) {
    const current = error.code === "already_exists" && type === "file" && (await get("stat", { path }));
    if (current?.type !== "file" || !(await get("trash/settings")).keep_s) throw error;
    await confirmDialog({
      title: `Replace ${quoted(path)}?`,
      message: `The current file (${size(current.size)}, ${time(current.mtime_ms)}) goes to the trash.`,
      action: "Replace",
      isDanger: true,
      async run() {
        await post("delete", { path, version: current.version });
        await restore();
      },
    });
  }
}

function trashRow(state, entry) {
  const { path, trash_id, key, uid } = entry;
  const actor = [key, uid === null ? null : `UID ${uid}`].filter(Boolean).join(", ");
  const run = () => restoreFromTrash(state, entry).catch((error) => report(state, [], [prose(error.message)]));
  const restore = button("Restore", run, { id: `restore-${trash_id}`, "aria-label": `Restore ${name(path)}` });
  return [[h("span.entry", icon(entry.type), h("span", wrapped(path))), h("span.muted.narrow", versionTime(entry.deleted_ms))], h("span.muted", versionTime(entry.deleted_ms)),
    h("span.muted", actor), h("span.muted", `in ${duration(Math.max(0, entry.expires_ms - Date.now()) / 1000)}`), size(entry.size), may(state, "write", parentOf(path)) && restore];
}

const trashTable = (state, entries) =>
  table("trash", ["Deleted from|grow", "Deleted|num wide", "By|wide", "Expires|num wide", "Size|num", "|num"], entries.map((entry) => trashRow(state, entry)));

export const trash = {
  title: "Trash",
  isLoadedOnce: true, // each load reads the whole trash
  load: ({ query }) => get("trash", query),
  render(state) {
    const { data, query: { before, search: text = "" } } = state;
    const listing = !data ? empty(state.errors.data ? "The trash cannot be shown." : "Loading…")
      : data.entries.length ? trashTable(state, data.entries)
      : empty(text ? "Nothing in the trash matches." : "The trash is empty.");
    return [
      h("div.toolbar", h("p.crumbs", "Trash"), search("Search paths", text, (typed) => link("trash", { search: typed }))),
      h("section.card.listing", listing, h("footer", h("span.muted", "Newest first. Snapshots may have files that are no longer here."),
        data && pager(data, before && link("trash", { search: text }), (last) => link("trash", { search: text, before: last.trash_id })))),
    ];
  },
};
