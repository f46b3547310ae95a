// Modal dialogs. The browser's <dialog> element confines the focus, closes on Escape and then restores the focus.

import { hasToken } from "./api.js";
import { h } from "./dom.js";
import { fieldValue } from "./fields.js";
import { button, prose } from "./widgets.js";

let serial = 0;

/** Open a dialog that shows `content`. Its `close` event removes it from the page. */
function open(title, classes, ...content) {
  const id = `dialog-title-${++serial}`;
  const dialog = h(`dialog.${classes}`, { "aria-labelledby": id }, h("h2", { id }, title), content);
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Show `content`, with `actions` and a Close button below it. Return the <dialog> element. */
export function contentDialog({ title, content, actions = [], isLarge = false }) {
  const dialog = open(title, isLarge ? "large" : "", h("div.content", content),
    h("footer", actions, button("Close", () => dialog.close(), { autofocus: true })));
  return dialog;
}

/**
 * Render {name, label, hint, options, base, range, ...attributes}. `options`, as [value, label] pairs, make it a
 * <select>. `base` and `range` are for `fieldValue`.
 */
function field({ label, hint, options, base, range, ...attributes }) {
  const id = `dialog-hint-${++serial}`;
  const common = { "aria-describedby": hint ? id : null, ...attributes };
  const control = options
    ? h("select", common, options.map(([value, text]) => h("option", { value, selected: value === attributes.value }, text)))
    : h("input", { autocomplete: "off", spellcheck: "false", inputmode: range && "numeric", ...common });
  const isChoice = ["checkbox", "radio"].includes(attributes.type);
  return h("div.field", isChoice ? h("label.choice", control, label) : h("label", label, control), hint && h("p.note", { id }, hint));
}

/** Return the values of a form by name, with the rule of `fieldValue` applied to its text fields. */
async function formValues(data, fields) {
  const values = Object.fromEntries(data);
  for (const described of fields) {
    const isText = described?.label && !described.options && !described.type;
    if (isText && described.name in values) values[described.name] = await fieldValue(values[described.name], described);
  }
  return values;
}

/**
 * Show a form. A field is a description for `field`, or an element. Submitting calls `run(values, formData)`; if that
 * throws, the dialog stays open and shows the error. Resolve to the result of `run`, or to null if the user cancels.
 */
export function formDialog({ title, message, fields = [], action, isDanger = false, run = (values) => values }) {
  return new Promise((resolve) => {
    let isRunning = false;
    const alert = h("p.notice.bad", { role: "alert", hidden: true });
    const setRunning = (value) => [submit, cancel].forEach((one) => one.setAttribute("aria-disabled", (isRunning = value)));
    const onsubmit = async (event) => {
      event.preventDefault();
      if (isRunning) return;
      const data = new FormData(event.target);
      alert.hidden = true;
      setRunning(true);
      try {
        resolve((await run(await formValues(data, fields), data)) ?? true);
        dialog.close();
      } catch (error) {
        alert.replaceChildren(...prose(error.message));
        alert.hidden = false;
        if (!dialog.open) resolve(null); // Back or a second Escape has closed it, but the user must still see the error
        if (!dialog.open && hasToken()) contentDialog({ title, content: alert });
      }
      setRunning(false);
    };
    // Enter must not confirm a destructive action by accident, so such a dialog starts on Cancel, unless it needs input.
    const needsInput = fields.some((described) => described?.required);
    const cancel = button("Cancel", () => isRunning || dialog.close(), { autofocus: isDanger && !needsInput });
    const submit = h(`button.${isDanger ? "danger" : "primary"}`, { autofocus: !isDanger && !fields.length }, action);
    const controls = fields.filter(Boolean).map((one) => (one instanceof Node ? one : field(one)));
    const dialog = open(title, "", h("form", { onsubmit }, h("div.content", message && h("div.message", message), controls, alert), h("footer", cancel, submit)));
    dialog.addEventListener("cancel", (event) => isRunning && event.preventDefault()); // a request cannot be withdrawn
    dialog.addEventListener("close", () => isRunning || resolve(null));
  });
}

/** Ask for confirmation, as a form without fields. Resolve to the result of `run`, by default true, or to null. */
export const confirmDialog = ({ run = () => true, ...options }) => formDialog({ ...options, run });

// A dialog belongs to one view of one session.
for (const type of ["hashchange", "dfs-logout"]) addEventListener(type, () => document.querySelectorAll("dialog").forEach((dialog) => dialog.close()));
