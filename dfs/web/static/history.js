// The file versions of a versioned directory: what the file browser says about them, and their actions.

import { pathLink, quoted, report } from "./actions.js";
import { downloadUrl, get, post } from "./api.js";
import { confirmDialog, formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { parseTime } from "./fields.js";
import { count, duration, exactTime, number, time, versionTime } from "./format.js";
import { keepsVersions } from "./keeping.js";
import { isBelow, leafOf, withSuffix } from "./paths.js";
import { previewDialog } from "./preview.js";
import { refusal } from "./rights.js";
import { badge, prose, wrapped } from "./widgets.js";

/** Load a page of a path's versions and one of the deleted entries below it. Resolve to null if it is not versioned. */
export async function loadHistory(path, { after = "", start = "" }) {
  const history = await get("versions/history", { path, after });
  return history.root && { ...history, deleted: await get("versions/history/deleted", { path, start }) };
}

/** Return the totals of a directory without those of the old versions in `roots`. */
export function listedTotals(entry, roots) {
  const inside = roots.filter(({ path }) => isBelow(path, entry.path));
  const sum = (key) => inside.reduce((total, root) => total + root[key], 0);
  return { file_count: Math.max(0, entry.file_count - sum("version_count")), size: Math.max(0, entry.size - sum("size")), old_size: sum("size") };
}

export const versionedBadge = (root) => root && h("span.marks", badge(root.state === "enabled" ? "versioned" : "versioning suspended", "accent"));

export function settingsText(root) {
  if (root.is_mirrored) return "This mirror has the file versions of its source.";
  const newest = root.keep_count && `the newest ${number(root.keep_count)} of each file`;
  return [
    root.state === "enabled" ? "Versioning is enabled: replaced and deleted files are kept." : "Versioning is suspended: new changes are not kept.",
    (root.keep_s || newest) && `Old versions expire${root.keep_s ? ` after ${duration(root.keep_s)}` : ""}${newest ? `, except ${newest}` : ""}.`,
    root.lock && `New versions are locked for ${count(root.retain_s / 86400, "day")} in ${root.lock} mode.`,
  ].filter(Boolean).join(" ");
}

/** The hidden element keeps the positions of the following ones. */
export const versioningNotice = (root) => h(root ? "div.notice.accent.banner" : "div", { id: "versioning-notice", hidden: !root }, root ? settingsText(root) : "");

export const versionBadges = (version) => h("span.marks",
  version.is_marker ? badge("deleted", "") : version.is_latest && badge("current", "good"),
  version.locked_until_ms > Date.now() && badge(`locked until ${time(version.locked_until_ms).slice(0, 10)}`, "warn"),
  version.has_legal_hold && badge("legal hold", "warn"));

/** Restore the version `id` of a path, or without it the content before the deletion. */
export const restoreVersion = (state, query) => post("versions/history/restore", query).then(({ path }) => report(state, [["Restored ", pathLink(path), "."]]));

const restore = (state, { path, id, time_ms }) => confirmDialog({
  title: `Restore ${quoted(leafOf(path))}?`,
  message: `The version of ${versionTime(time_ms)} becomes the current one. ${keepsVersions(state.data.history.root) ? "The file that it replaces is kept as a version." : "An existing file is not replaced."}`,
  action: "Restore",
  run: () => restoreVersion(state, { path, id }),
});

const restoreCopy = (state, { path, entry, time_ms }) => formDialog({
  title: `Restore a copy of ${quoted(leafOf(path))}`,
  fields: [{ name: "target", label: "New path", base: "/", value: withSuffix(path, exactTime(time_ms).replaceAll(":", ".")), required: true, hint: "Nothing is replaced." }],
  action: "Restore a copy",
  run: ({ target }) => post("versions/copy", { path: entry.path, target }).then((made) => report(state, [["Restored a copy as ", pathLink(made.path), "."]])),
});

const LISTED_MAX = 100;

const shortList = (items, render) => h("ul", items.slice(0, LISTED_MAX).map((item) => h("li", render(item))),
  items.length > LISTED_MAX && h("li", prose(`${number(items.length - LISTED_MAX)} more, which \`dfs versions restore --dry-run\` lists`)));
const restoreCounts = (result) => `${count(result.restored_count, "file")} restored, ${number(result.removed_count)} deleted, ${number(result.unchanged_count)} unchanged.`;
const restoreFailures = ({ failures }) => ["The restore is not exact:", shortList(failures, ({ message }) => prose(message))];

/** Return the length in milliseconds of the period that a time names. A date alone means its start. */
function precisionOf(text) {
  const match = text.match(/[ T]\d\d:\d\d(?<seconds>:\d\d)?(?<fraction>\.)?/);
  if (!match || match.groups.fraction) return 1;
  return match.groups.seconds ? 1000 : 60_000;
}

/** Ask for a time, show the plan, and restore a file or directory once the user has confirmed it. */
export async function restoreToTime(state, path) {
  const title = `Restore ${quoted(leafOf(path))} to a time`;
  let query;
  let typed;
  const plan = await formDialog({
    title,
    fields: [{ name: "at", label: "Time", value: exactTime(Date.now()), required: true, hint: "A listed time selects its version. The time zone is this browser's. Nothing changes yet." }],
    action: "Show the plan",
    run: ({ at }) => {
      typed = at;
      query = { path, at_ms: parseTime(at), precision_ms: precisionOf(at) };
      if (query.at_ms < 0) throw new Error("the time must not be before 1970");
      return post("versions/history/restore-at", { ...query, dry_run: 1 });
    },
  });
  return plan && confirmDialog({
    title,
    message: [h("p", `Plan for ${typed}: ${restoreCounts(plan)}`), plan.failure_count > 0 && h("div.notice.bad", restoreFailures(plan)),
      shortList(plan.steps, (step) => [h("code", step.action), " ", wrapped(step.path)])],
    action: "Restore",
    isDanger: true,
    run: async () => {
      const result = await post("versions/history/restore-at", query), summary = [pathLink(path), `: ${restoreCounts(result)} `];
      return result.failure_count ? report(state, [], [[summary, restoreFailures(result)]]) : report(state, [summary]);
    },
  });
}

export const versionActions = (state, version) => [
  { label: "Preview", run: () => previewDialog(version.entry.path), refusal: refusal(state, version.path, "read") },
  { label: "Download", href: downloadUrl(version.entry.path), refusal: refusal(state, version.path, "read") },
  !version.is_latest && { label: "Restore…", run: () => restore(state, version), refusal: refusal(state, version.path, "read", "write") },
  { label: "Restore a copy…", run: () => restoreCopy(state, version), refusal: refusal(state, version.path, "read", "append") },
].filter(Boolean);
