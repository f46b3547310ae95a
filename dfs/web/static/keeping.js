// What the dialogs say about replaced and deleted content, by the state of the versioned directory that contains it.

const REPLACED = {
  enabled: "The old content is kept as a version.",
  suspended: "Versioning is suspended, so the old content is kept only if it was stored while versioning was enabled.",
  off: "Replacing cannot be undone, unless a snapshot contains the old content.",
};
const DELETED = {
  enabled: "This directory keeps deleted files as versions.",
  suspended: "Versioning is suspended, so a file is kept as a version only if it was stored while versioning was enabled.",
};

const stateOf = (root) => (!root || root.is_mirrored ? "off" : root.state);
export const keepsVersions = (root) => stateOf(root) === "enabled";
export const replacementNote = (root, isTrashed) =>
  isTrashed && !keepsVersions(root) ? "The old content goes to the trash." : REPLACED[stateOf(root)];
export const deletionNote = (root) => DELETED[stateOf(root)];
