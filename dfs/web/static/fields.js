// The rule for what users type. Invisible spaces must not create a second name, or a rule that matches nothing.

import { get } from "./api.js";
import { exactTime, number } from "./format.js";
import { join } from "./paths.js";

const TIME = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d)(?:(:\d\d)(\.\d{1,3})?)?\s*(Z|[+-]\d\d:\d\d)?)?$/;

/** Whether an entry certainly does not exist. A key may be unable to see the directories above its grants. */
async function isMissing(path) {
  try {
    await get("stat", { path });
    return false;
  } catch (error) {
    if (error.code === "access_denied") return false;
    if (error.code === "not_found") return true;
    throw error;
  }
}

/** Trim each name in a path, except those of existing entries. A relative path starts in the directory `base`. */
export async function trimmedPath(text, base) {
  const names = [];
  for (const typed of text.split("/")) {
    const path = [...names, typed].join("/");
    const trimmed = typed.trim();
    const isStartOfAbsolutePath = names.length === 0 && trimmed === "";
    const isKept = typed === trimmed
      || (!isStartOfAbsolutePath && !(await isMissing(path.startsWith("/") ? path : join(base, path))));
    names.push(isKept ? typed : trimmed);
  }
  return names.join("/");
}

function checkRange(text, label, [least, most]) {
  if (/^\d+$/.test(text) && Number(text) >= least && Number(text) <= most) return;
  throw new Error(`“${label}” must be a whole number from ${number(least)} to ${number(most)}`);
}

/**
 * Return the value of a text field that contains `typed`, or throw an error that names the field.
 *
 * A field that was not edited keeps its exact `value`, even with line breaks, which an <input> drops. Other text is
 * trimmed, and with `base` it is a path for `trimmedPath`. Spaces alone are refused, because an empty field has a
 * meaning, such as "the whole bucket". `range` has the least and the greatest whole number that the field accepts.
 */
export async function fieldValue(typed, { label, value, base, range }) {
  const initial = String(value ?? "");
  if (typed === initial.replace(/[\r\n]/g, "")) return initial;
  if (typed === "") return "";
  if (typed.trim() === "") throw new Error(`“${label}” contains only spaces`);
  const text = base ? await trimmedPath(typed, base) : typed.trim();
  if (range) checkRange(text, label, range);
  return text;
}

/** Return milliseconds since 1970 for a date or a time. Without an offset, it is in the browser's time zone. */
export function parseTime(text) {
  const match = TIME.exec(text);
  if (!match) throw new Error(`“${text}” is not a time; use a form such as 2030-01-31 12:30`);
  const [, date, minutes = "00:00", seconds = ":00", fraction = "", offset = ""] = match;
  const local = `${date}T${minutes}${seconds}`;
  const timeMs = Date.parse(`${local}${fraction}${offset}`);
  // Date.parse turns 30 February into 2 March, and also moves a time that daylight saving time skips.
  const parsed = offset ? new Date(`${local}Z`).toJSON() : exactTime(timeMs).replace(" ", "T");
  if (Number.isNaN(timeMs) || !parsed.startsWith(local)) throw new Error(`the time “${text}” does not exist`);
  return timeMs;
}
