// The parts that the views share: cards, tables, badges, bars and charts.

import { h, redraw } from "./dom.js";
import * as format from "./format.js";

const TONES = {
  good: "healthy alive ok leader idle even",
  warn: "degraded slow late full candidate joining learner draining maintenance overdue WARN",
  bad: "unreachable dead failed stopped FAIL",
};
const ICONS = {
  directory: "M3 7a2 2 0 0 1 2-2h4l2 2.5h8a2 2 0 0 1 2 2V17a2 2 0 0 1-2 2H5a2 2 0 0 1-2-2z",
  file: "M7 3h7l5 5v11a2 2 0 0 1-2 2H7a2 2 0 0 1-2-2V5a2 2 0 0 1 2-2zM14 3v5h5",
  link: "M7 17 17 7M9 7h8v8",
  theme: "M20 14.5A8.5 8.5 0 1 1 9.5 4 7 7 0 0 0 20 14.5z",
  healthy: "M5 12.5 10 17.5 19 7",
  degraded: "M12 5v9M12 18.5v.5",
  unreachable: "M6 6l12 12M18 6 6 18",
};
const GAP_MS = 30_000; // samples further apart are not connected
let hoveredMs = null;

export const tone = (state) => Object.keys(TONES).find((key) => TONES[key].split(" ").includes(state)) ?? "";
export const badge = (state, kind = tone(state)) => h(`span.badge.${kind}`, state);
export const icon = (kind) => h(`svg.icon.${kind}`, { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d: ICONS[kind] ?? ICONS.file }));
export const empty = (text) => h("p.empty", text);
export const button = (label, onclick, attributes = {}) => h("button", { type: "button", onclick, ...attributes }, label);
export const card = (title, aside, ...content) => h("section.card", h("header", h("h2", title), h("span.muted", aside)), content);
export const link = (view, query) => `#/${view}?${new URLSearchParams(query)}`;

/** Render a message, with its `commands` as code. */
export const prose = (text) => format.sentence(format.name(text)).split("`").map((part, index) => (index % 2 ? h("code", part) : part));

/** Render a path that wraps at its slashes. */
export const wrapped = (path) => format.name(path).split(/(?=\/)/).map((part) => [h("wbr"), part]);

/** Render [label, value] pairs; false rows are left out. */
export const facts = (...rows) => h("dl", rows.filter(Boolean).map(([label, value]) => h("div", h("dt", label), h("dd", value))));

/** Render rows of cells. A column is "Title" or "Title|classes": `num` aligns right, and `wide` hides it on a phone. */
export function table(id, columns, rows) {
  const parsed = columns.map((column) => column.split("|")).map(([title, classes = ""]) => [title, classes.replace(" ", ".")]);
  const head = h("tr", parsed.map(([title, classes]) => h(`th.${classes}`, { scope: "col" }, title)));
  const body = rows.map((cells) => h("tr", cells.map((cell, index) => h(`td.${parsed[index][1]}`, cell))));
  return h("div.scroll", h("table", { id }, h("thead", head), h("tbody", body)));
}

/** Render a stacked bar of [value, class] parts. */
export function bar(whole, ...parts) {
  let x = 0;
  const rectangles = parts.map(([value, kind]) => {
    const width = whole && value ? Math.max(0.5, (100 * value) / whole) : 0;
    return h(`rect.${kind}`, { x: `${(x += width) - width}%`, width: `${width}%`, height: "100%" });
  });
  return h("svg.bar", { "aria-hidden": "true" }, rectangles);
}

export const fill = (used, whole) => bar(whole, [used, used > 0.95 * whole ? "bad" : used > 0.85 * whole ? "warn" : "accent"]);

/** Render one value of the history, which spans up to an hour. The pointer selects the same time in all charts. */
export function chart(points, { key, title, text, kind = "accent" }) {
  const end = points.at(-1)?.time_ms ?? Date.now();
  const start = Math.min(points[0]?.time_ms ?? end, end - 60_000);
  const peak = Math.max(0, ...points.map((point) => point[key] ?? 0));
  const x = (ms) => ((1000 * (ms - start)) / (end - start)).toFixed(1);
  const y = (value) => (98 - (88 * value) / (peak || 1)).toFixed(1);
  const runs = [];
  points.forEach((point, index) => {
    if (point[key] === undefined) return;
    if (points[index - 1]?.[key] === undefined || point.time_ms - points[index - 1].time_ms > GAP_MS) runs.push([]);
    runs.at(-1).push(point);
  });
  const trace = (run) => `M${run.map((point) => `${x(point.time_ms)},${y(point[key])}`).join("L")}h0`;
  const area = (run) => `${trace(run)}V100H${x(run[0].time_ms)}z`;
  const shown = (hoveredMs && points.find((point) => point.time_ms >= hoveredMs)) || points.at(-1);
  const hover = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    hoveredMs = event.type === "pointerleave" ? null : start + ((end - start) * (event.clientX - box.left)) / box.width;
    redraw();
  };
  const plot = { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title}, peak ${text(peak)}` };
  return h(`section.card.chart.${kind}`,
    h("header", h("h2", title), h("strong", shown?.[key] === undefined ? "–" : text(shown[key]))),
    h("svg", { ...plot, onpointermove: hover, onpointerleave: hover },
      [10, 54, 98].map((level) => h("line.grid", { x1: 0, x2: 1000, y1: level, y2: level })),
      h("path.area", { d: runs.map(area).join("") }),
      h("path.trace", { d: runs.map(trace).join("") }),
      hoveredMs && shown ? h("line.cursor", { x1: x(shown.time_ms), x2: x(shown.time_ms), y1: 0, y2: 100 }) : null),
    h("footer", h("span", format.clock(start)), h("span", `peak ${text(peak)}`), h("span", format.clock(shown?.time_ms ?? end))));
}
