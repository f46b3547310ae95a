// The versioning settings of a directory: their section in a dialog, and their form.

import { get, post } from "./api.js";
import { contentDialog, formDialog } from "./dialogs.js";
import { h, redraw } from "./dom.js";
import { count, name, size } from "./format.js";
import { settingsText } from "./history.js";
import { leafOf } from "./paths.js";
import { button, link, prose } from "./widgets.js";

const DAY_S = 86_400;
const DAYS_RANGE = [1, 36_500]; // as in versioning_commands.py
const COUNT_RANGE = [1, 1_000_000];
const ENABLING_NOTE = "Old versions count towards quotas. Until `dfs versions rm` has deleted them, this directory " +
  "cannot be deleted, and versioning can only be suspended.";
const SUSPENDING_NOTE = "The old versions stay, but what you replace or delete from now on may not be kept.";
const EXPIRY_WARNING = "Expiry cannot be undone. It also applies to existing old versions, and skips the trash.";

/** Return the new value of a limit: undefined if its field is unchanged, and 0 if it was emptied. */
const changedLimit = (field, text, unit = 1) => (text === field.value ? undefined : Number(text) * unit);

function editVersioning({ path, inode, versioning: root }) {
  const isLocked = Boolean(root?.has_locks);
  const stateWhenOff = root?.version_count ? "suspended" : "off";
  const daysField = {
    name: "days",
    label: "Days to keep an old version",
    value: root?.keep_s ? String(root.keep_s / DAY_S) : "",
    range: DAYS_RANGE,
  };
  const countField = {
    name: "count",
    label: "Old versions to keep of each file",
    value: String(root?.keep_count ?? ""),
    range: COUNT_RANGE,
    hint: "With both limits, a version stays while either keeps it. With neither, all versions stay.",
  };
  const switchField = {
    name: "enabled",
    label: "Keep replaced and deleted files as versions",
    type: "checkbox",
    role: "switch",
    checked: root?.state === "enabled",
    disabled: isLocked,
    hint: isLocked ? "This directory has object lock, so versioning stays enabled." : prose(ENABLING_NOTE),
  };
  return formDialog({
    title: `Versioning of ${name(leafOf(path) || path)}`,
    fields: [
      switchField,
      !isLocked && stateWhenOff === "suspended" && h("p.note", `Switching it off suspends it. ${SUSPENDING_NOTE}`),
      daysField,
      countField,
      h("p.notice.warn", EXPIRY_WARNING),
    ],
    action: "Save",
    run(values) {
      const state = values.enabled || isLocked ? "enabled" : stateWhenOff;
      const keep_s = changedLimit(daysField, values.days, DAY_S);
      const keep_count = changedLimit(countField, values.count);
      if (state === "off" && (keep_s || keep_count)) throw new Error("a limit needs versioning; switch it on");
      return post("versioning", { path }, { inode, state, keep_s, keep_count });
    },
  });
}

function summary({ path, versioning: root }) {
  if (!root) return h("p", "Versioning is off: replaced files are not kept.");
  const share = `${size(root.size)} in ${count(root.version_count, "old version")}.`;
  const rootLink = h("a", { href: link("files", { path: root.path }) }, name(root.path));
  return [h("p", settingsText(root)), h("p.muted", root.path === path ? share : ["This is set for ", rootLink, "."])];
}

/** Load what `versioningSection` shows. */
export const loadVersioning = (path) => get("stat", { path });

/** Render the settings. `action(text, label, edit)` returns a button that runs `edit` and then loads them again. */
export function versioningSection(directory, action) {
  const root = directory.versioning;
  const isEditable = !root || (root.path === directory.path && !root.is_mirrored);
  const editButton = isEditable && action("Edit", "Edit versioning", () => editVersioning(directory));
  return h("section.setting", h("header", h("h3", "Versioning"), editButton), summary(directory));
}

/** Show the settings of a directory that is not a bucket. After an edit, they are loaded and shown again. */
export async function directorySettingsDialog(path) {
  const title = `Directory ${name(leafOf(path) || path)}`;
  const editThenReload = async (edit) => {
    const here = location.hash;
    dialog.close();
    await edit();
    redraw(true); // a request that failed may still have had an effect
    if (location.hash === here) directorySettingsDialog(path);
  };
  const action = (text, label, edit) => button(text, () => editThenReload(edit), { "aria-label": label });
  const content = await loadVersioning(path).then(
    (directory) => versioningSection(directory, action),
    (error) => h("p.notice.bad", { role: "alert" }, prose(error.message)));
  const dialog = contentDialog({ title, content });
}
