// The file browser and the trash. The directory and the page are in the URL, so Back and bookmarks work.

import { downloadUrl, get, post } from "./api.js";
import { h, redraw } from "./dom.js";
import { count, duration, name, size, time } from "./format.js";
import * as uploads from "./uploads.js";
import { button, empty, icon, link, prose, table, wrapped } from "./widgets.js";

const directoryOf = ({ session, query }) => query.path ?? session.root;
const parentOf = (path) => path.slice(0, path.lastIndexOf("/")) || "/";
const may = ({ session }, right) => session.rights.includes(right);
const previous = new Map(); // by the URL of a page, the URL of the page before it

/** Perform a change, then show its result or its error above the view. */
async function act(state, change, done) {
  state.notice = await change.then(done, (error) => h("p.notice.bad", { role: "alert" }, prose(error.message)));
  redraw(true);
}

function search(label, value, go) {
  const onsubmit = (event) => (event.preventDefault(), (location.hash = go(event.target.elements.text.value)));
  return h("form.search", { onsubmit }, h("input", { name: "text", type: "search", value, placeholder: label, "aria-label": label, autocomplete: "off" }));
}

function pager(data, first, next) {
  const here = location.hash;
  const step = (label, href, onclick) => (href ? h("a.button", { href, onclick }, label) : h("a.button", { "aria-disabled": "true" }, label));
  if (!first && !data.has_more) return null;
  return h("nav.pager", { "aria-label": "Pages" }, step("First", first), step("Previous", first && previous.get(here)),
    step("Next", data.has_more && next(data.entries.at(-1)), (event) => void previous.set(event.currentTarget.hash, here)));
}

/** Return a cursor after which the listing starts with `text`. */
function justBefore(text) {
  const characters = [...text];
  const last = characters.pop()?.codePointAt(0);
  return last ? `${characters.join("")}${String.fromCodePoint(last - 1).toWellFormed()}\u{10ffff}` : "";
}

function crumbs(root, path) {
  const trail = [path];
  while (trail[0].length > root.length) trail.unshift(parentOf(trail[0]));
  const label = (part, index) => (index ? part.slice(part.lastIndexOf("/") + 1) : part === "/" ? "All files" : part);
  return h("nav.crumbs", { "aria-label": "Path" }, trail.map((part, index) => h("a", { href: link("files", { path: part }) }, name(label(part, index)))));
}

function fileRow(state, entry) {
  const target = entry.type === "directory" || entry.type === "link" ? { href: link("files", { path: entry.path }) }
    : entry.type === "file" && may(state, "read") ? { href: downloadUrl(entry.path), download: true, title: "Download" } : {};
  const note = entry.type === "directory" ? count(entry.file_count, "file") : entry.type === "link" ? `→ ${name(entry.link)}` : entry.type === "file" ? count(entry.replication, "replica") : entry.type;
  return [h("a.entry", target, icon(entry.type), h("span", name(entry.name))), h("span.muted", note), h("span.muted", time(entry.mtime_ms)), size(entry.size)];
}

function actions(state, path) {
  const choose = (event) => {
    for (const file of event.target.files) uploads.add(path, file);
    event.target.value = "";
  };
  const create = () => {
    const leaf = prompt("Name of the new directory");
    if (leaf) act(state, post("directory", { path: uploads.join(path, leaf) }), () => null);
  };
  return [button("New directory", create), button("Upload", () => document.getElementById("chooser").click(), { class: "primary" }),
    h("input", { id: "chooser", type: "file", multiple: true, hidden: true, onchange: choose })];
}

export const files = {
  title: "Files",
  load: (state) => (may(state, "list") ? get("list", { path: directoryOf(state), after: state.query.after ?? "" }) : null),
  dropTarget: (state) => may(state, "append") && state.data?.self.type !== "file" && directoryOf(state),
  render(state) {
    const { data, query } = state;
    const [path, isWritable] = [directoryOf(state), files.dropTarget(state)];
    const entries = data && (data.self.type === "directory" ? data.entries : [data.self]);
    const listing = !may(state, "list") ? empty("Your key may not list files.") : !data ? empty(state.errors.data ? "The directory cannot be shown." : "Loading…")
      : entries.length ? table("files", ["Name|grow", "Details|wide", "Modified|num wide", "Size|num"], entries.map((entry) => fileRow(state, entry)))
      : empty(query.after ? "No more entries." : "This directory is empty.");
    return [
      h("div.toolbar", { id: link("files", { path }) }, crumbs(state.session.root, path),
        may(state, "list") && search("Jump to name", null, (text) => link("files", { path, after: justBefore(text) })), isWritable && actions(state, path)),
      uploads.render(),
      h("section.card.listing", listing, h("footer",
        h("span.muted", data?.self.type === "directory" && `${count(data.self.file_count, "file")}, ${size(data.self.size)} in total. `, isWritable && h("span.wide", "Drop files or directories to upload them.")),
        data && pager(data, query.after && link("files", { path }), (last) => link("files", { path, after: last.name })))),
    ];
  },
};

function trashRow(state, entry) {
  const { path, trash_id } = entry;
  const restored = () => h("p.notice.good", { role: "status" }, "Restored ", h("a", { href: link("files", { path: parentOf(path) }) }, name(path)));
  const restore = button("Restore", () => act(state, post("restore", { path, trash_id }), restored), { id: `restore-${trash_id}`, "aria-label": `Restore ${name(path)}` });
  return [h("span.entry", icon(entry.type), h("span", wrapped(path))), h("span.muted", time(entry.deleted_ms)),
    h("span.muted", `in ${duration(Math.max(0, entry.expires_ms - Date.now()) / 1000)}`), size(entry.size), may(state, "write") && restore];
}

export const trash = {
  title: "Trash",
  isLoadedOnce: true, // each load reads the whole trash
  load: ({ query }) => get("trash", query),
  render(state) {
    const { data, query: { before, search: text = "" } } = state;
    const listing = !data ? empty(state.errors.data ? "The trash cannot be shown." : "Loading…")
      : data.entries.length ? table("trash", ["Deleted from|grow", "Deleted|num wide", "Expires|num wide", "Size|num", "|num"], data.entries.map((entry) => trashRow(state, entry)))
      : empty(text ? "Nothing in the trash matches." : "The trash is empty.");
    return [
      h("div.toolbar", h("p.crumbs", "Trash"), search("Search paths", text, (typed) => link("trash", { search: typed }))),
      h("section.card.listing", listing, h("footer", h("span.muted", "Newest first. Restoring never replaces an existing file."),
        data && pager(data, before && link("trash", { search: text }), (last) => link("trash", { search: text, before: last.trash_id })))),
    ];
  },
};
