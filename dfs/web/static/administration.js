// The parts that the views of keys, snapshots and quotas share. Filters and page numbers are in the URL.

import { confirmDialog, formDialog } from "./dialogs.js";
import { h, redraw } from "./dom.js";
import { trimmedPath } from "./fields.js";
import { button, empty, link, table, wrapped } from "./widgets.js";

const here = (query) => link(location.hash.slice(2).split("?")[0], query);

export const directoryLink = (path) => h("a", { href: link("files", { path }) }, wrapped(path));

/** Describe the field of a form that takes a directory. */
export const directoryField = (value, hint) =>
  ({ name: "path", label: "Directory", value, hint, base: "/", required: true, placeholder: "/data" });

/** Return the values that differ from those that `fields` showed. The server removes an empty one, and keeps the rest. */
export function editedValues(values, fields) {
  const edited = fields.filter(({ name, value }) => values[name] !== String(value ?? ""));
  return Object.fromEntries(edited.map(({ name }) => [name, values[name]]));
}

/** Render a button of a table row. Its accessible name includes the row's subject. */
export const rowButton = (label, subject, onclick, attributes = {}) => button(label, onclick, { "aria-label": `${label} ${subject}`, ...attributes });

/** Render a heading, a filter that sets the query parameter `key`, and buttons. */
export function toolbar({ query }, title, key, label, ...buttons) {
  const onsubmit = async (event) => {
    event.preventDefault();
    const typed = event.target.elements.text.value;
    // If the path cannot be looked up, neither can the list, which then shows the error.
    const text = key === "path" ? await trimmedPath(typed, "/").catch(() => typed) : typed.trim();
    const kept = Object.entries(query).filter(([name]) => name !== key && !name.endsWith("page"));
    location.hash = here(text ? [...kept, [key, text]] : kept);
  };
  const filter = h("input", { name: "text", type: "search", value: query[key], placeholder: label, "aria-label": label, autocomplete: "off" });
  return h("div.toolbar.managing", { id: here(query) }, h("p.crumbs", title), h("form.search", { onsubmit }, filter), buttons);
}

/** Render one page of a list. `pageKey` is the query parameter that has the index of the page. */
export function listing({ query, errors }, page, { id, title, columns, row, none, note, pageKey = "page" }) {
  const index = Number(query[pageKey] ?? 0);
  const step = (label, to, isEnabled) => h("a.button", isEnabled ? { href: here({ ...query, [pageKey]: to }) } : { "aria-disabled": "true" }, label);
  const rows = !page ? empty(errors.data ? "The list cannot be shown." : "Loading…")
    : page.entries.length ? table(id, columns, page.entries.map(row)) : empty(index ? "No more entries." : none);
  return h("section.card.listing.managed", title && h("header", h("h2", title)), rows, h("footer", h("span.muted", note),
    (index > 0 || page?.has_more) && h("nav.pager", { "aria-label": "Pages" }, step("Previous", index - 1, index > 0), step("Next", index + 1, page?.has_more))));
}

/**
 * Wait for a dialog. If it sent a change, report `done(reply)` above the view, and return the reply.
 *
 * Each reply is the changed object as the cluster now has it. `done` describes that object and never the form's
 * values, because a change can be partial, have no effect, or meet that of another operator.
 */
async function reported(state, dialog, done) {
  const result = await dialog;
  if (result) state.notice = h("p.notice.good", { role: "status" }, done(result));
  redraw(true); // a request that failed may still have had an effect
  return result;
}

export const change = (state, { done, ...form }) => reported(state, formDialog(form), done);
export const destroy = (state, { done, ...question }) => reported(state, confirmDialog({ ...question, isDanger: true }), done);
