// The operator's view of directory quotas.

import { change, destroy, directoryField, directoryLink, editedValues, listing, rowButton, toolbar } from "./administration.js";
import { get, post } from "./api.js";
import { h } from "./dom.js";
import { count, name, number, size } from "./format.js";
import { button, limit } from "./widgets.js";

/** Format a size without rounding, so that saving the form does not change it. */
function exactSize(bytes) {
  const power = [4, 3, 2, 1, 0].find((one) => bytes % 1024 ** one === 0);
  return `${bytes / 1024 ** power}${["", "K", "M", "G", "T"][power]}`;
}

function quotaText({ path, stored_size, names }) {
  const limits = [stored_size && size(stored_size), names && count(names, "entry", "entries")].filter(Boolean);
  return limits.length ? `The quota of ${name(path)} is ${limits.join(" and ")}.` : `${name(path)} has no quota.`;
}

function set(state, quota) {
  const limitFields = [
    {
      name: "stored_size",
      label: "Size limit",
      value: quota?.stored_size && exactSize(quota.stored_size),
      hint: "Includes all replicas; for example, 500M, 1.5G or 2T.",
    },
    {
      name: "names",
      label: "Entry limit",
      value: quota?.names,
      inputmode: "numeric",
      hint: "The number of files and directories.",
    },
  ];
  const emptyRule = quota ? "An empty field removes its limit." : "Enter one or both limits.";
  return change(state, {
    title: quota ? `Quota of ${name(quota.path)}` : "Set a quota",
    message: `A limit below the current usage only prevents growth. ${emptyRule}`,
    fields: [!quota && directoryField(state.query.path), ...limitFields],
    action: "Save",
    run: ({ path = quota.path, ...limits }) => post("quotas/set", { path }, editedValues(limits, limitFields)),
    done: quotaText,
  });
}

const remove = (state, { path }) => destroy(state, {
  title: "Remove the quota?",
  message: [h("strong", name(path)), " can then grow until the cluster is full, unless a directory above it has a quota."],
  action: "Remove",
  run: () => post("quotas/set", { path }, { stored_size: "", names: "" }),
  done: quotaText,
});

const row = (state) => (quota) => {
  const subject = `the quota of ${name(quota.path)}`;
  return [
    directoryLink(quota.path),
    limit(quota.stored_size_used, quota.stored_size, size),
    limit(quota.names_used, quota.names, number),
    h("div.buttons", rowButton("Edit", subject, () => set(state, quota)), rowButton("Remove", subject, () => remove(state, quota), { class: "danger" })),
  ];
};

export const quotas = {
  title: "Quotas",
  load: ({ query: { path = "/", page = 0 } }) => get("quotas", { path, page }),
  render: (state) => [
    toolbar(state, "Quotas", "path", "Filter by directory", button("Set quota", () => set(state), { class: "primary" })),
    listing(state, state.data, {
      id: "quotas",
      columns: ["Directory|grow", "Stored|num", "Entries|num", "|num"],
      row: row(state),
      none: "There are no quotas.",
      note: "Stored bytes include all replicas. The trash and snapshots do not count.",
    }),
  ],
};
