// Formats numbers, times and names.

export const number = (value) => value.toLocaleString("en-US", { maximumFractionDigits: value < 10 ? 2 : 0 });
export const count = (value, noun, plural = `${noun}s`) => `${number(value)} ${value === 1 ? noun : plural}`;
export const percent = (part, whole) => `${whole ? Math.round((100 * part) / whole) : 0}%`;
export const sentence = (text) => text.replace(/^[a-z](?=[a-z]*\s)/, (letter) => letter.toUpperCase());
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const exactTime = (ms) => new Date(ms).toLocaleString("sv-SE");
export const time = (ms) => exactTime(ms).slice(0, -3); // 2030-01-31 12:00, as in `dfs ls -l`

/** Format the time of a version so that a restore selects it. A repeated hour of local time gets its UTC offset. */
export function versionTime(ms) {
  const date = new Date(ms);
  const text = `${exactTime(ms)}.${String(date.getMilliseconds()).padStart(3, "0")}`;
  if (Date.parse(text.replace(" ", "T")) === ms) return text;
  const [, hours, minutes] = date.toTimeString().match(/([+-]\d\d)(\d\d)/);
  return `${text}${hours}:${minutes}`;
}

/** Return the factor and the name of the unit for a size. */
export function sizeUnit(bytes) {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return [1024 ** power, power ? `${" KMGTP"[power]}iB` : "B"];
}

export function size(bytes) {
  const [factor, unit] = sizeUnit(bytes);
  return `${(bytes / factor).toFixed(factor > 1 ? 1 : 0)} ${unit}`;
}

export function duration(seconds) {
  if (seconds < 60) return `${Math.round(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  const [days, hours, minutes] = [seconds / 86400, (seconds % 86400) / 3600, (seconds % 3600) / 60].map(Math.floor);
  return days ? `${days} d${hours ? ` ${hours} h` : ""}` : `${hours} h${minutes ? ` ${minutes} min` : ""}`;
}

/** Escape what could disguise a name: control and direction characters, and bytes that are not UTF-8. */
export function name(text) {
  return text.replace(/[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff\u{10fe80}-\u{10feff}]/gu, (character) => {
    const code = character.codePointAt(0);
    return code > 0xffff ? `\\${(code & 0xff).toString(8)}` : `\\u${code.toString(16).padStart(4, "0")}`;
  });
}
