// The selected entries of a directory. They stay selected across its pages and orders, but not under another filter.

import { report, selectionActions } from "./actions.js";
import { h, redraw } from "./dom.js";
import { number } from "./format.js";
import { loadAll } from "./listing.js";
import { actionButton, button, prose } from "./widgets.js";

const none = () => ({ entries: new Map(), isLoading: false }); // the entries are by path
let selection = none();
let scope = null; // the directory and the filter of the selection
let shownPaths = new Set();

function clear() {
  selection = none();
  redraw();
}

addEventListener("dfs-logout", clear);
addEventListener("hashchange", () => location.hash.startsWith("#/files") || clear());
addEventListener("dfs-gone", ({ detail: paths }) => paths.forEach((path) => selection.entries.delete(path)));

export const isSelected = ({ path }) => selection.entries.has(path);
const add = (entry) => selection.entries.set(entry.path, entry);
const remove = (entry) => selection.entries.delete(entry.path);

/** Bring the selection up to date with the `shown` entries. `query` is that of the listing. */
export function refreshSelection({ data }, query, shown) {
  const shownScope = JSON.stringify([query.path, query.filter ?? ""]);
  if (shownScope !== scope) selection = none();
  scope = shownScope;
  shownPaths = new Set(shown.map(({ path }) => path));
  const stillSelected = shown.filter(isSelected);
  // Only a complete listing proves that an entry is gone. Otherwise, it may be on another page.
  if (data?.self && !data.has_more && !query.after) selection.entries.clear();
  stillSelected.forEach(add);
}

/** The checkboxes are disabled while all pages load, because the result would undo a change. */
function checkbox(label, entries) {
  const onchange = ({ target }) => {
    entries.forEach(target.checked ? add : remove);
    redraw();
  };
  const checked = entries.length > 0 && entries.every(isSelected);
  const disabled = selection.isLoading;
  return h("input", { type: "checkbox", id: label, "aria-label": label, checked, disabled, onchange });
}

export const entryCheckbox = (label, entry) => checkbox(label, [entry]);
export const pageCheckbox = checkbox;

async function selectAllPages(state, query) {
  const mine = selection; // `clear` replaces it, which discards the result
  mine.isLoading = true;
  redraw();
  try {
    const entries = await loadAll(query, () => selection !== mine);
    mine.entries = new Map(entries.map((entry) => [entry.path, entry]));
  } catch (error) {
    if (selection === mine) report(state, [], [prose(error.message)]);
  }
  mine.isLoading = false;
  redraw();
}

/** Return the actions. All are disabled until the selection is complete, and the page is loaded. */
function availableActions(state) {
  if (!selection.entries.size) return [];
  const isIncomplete = () => selection.isLoading || !state.data?.self;
  return selectionActions(state, [...selection.entries.values()]).map((action) => ({
    ...action,
    refusal: action.refusal || (isIncomplete() && "The entries are still loading"),
    run: () => isIncomplete() || action.run(), // a click can precede the rendering that disables the button
  }));
}

function status({ data }) {
  if (selection.isLoading) return "Selecting…";
  const paths = [...selection.entries.keys()];
  const unseenCount = data?.self ? paths.filter((path) => !shownPaths.has(path)).length : 0;
  return [`${number(paths.length)} selected`, unseenCount > 0 && h("small", ` ${number(unseenCount)} not on this page`)];
}

/** Render the actions. `query` is that of the listing. */
export function selectionBar(state, query) {
  const label = query.filter ? "Select all matches" : "Select all pages";
  const widen = button(label, () => selection.isLoading || selectAllPages(state, query),
    { hidden: !(state.data?.has_more || query.after), "aria-disabled": String(selection.isLoading) });
  return h("div.selection", { hidden: !selection.entries.size, role: "group", "aria-label": "Selection" },
    h("strong", { role: "status" }, status(state)),
    widen,
    availableActions(state).map(actionButton),
    button("Clear", clear, { "aria-label": "Clear the selection" }));
}
