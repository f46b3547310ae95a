// Time series charts of the sampler's history, which spans up to an hour.

import { h, redraw } from "./dom.js";
import { clock, sizeUnit } from "./format.js";

const GAP_MS = 30_000; // samples further apart are not connected
const SPAN_MIN_MS = 60_000;
const TIME_STEPS_S = [20, 30, 60, 120, 300, 600, 900];
const INTERVALS_MAX = 4; // between the ticks of an axis
let hoveredMs = null;

/** Return the unit and the round ticks of an axis from 0 to at least `peak`. `top` is the value of the last tick. */
export function valueAxis(peak, { unit, isBytes = false, isCount = false }) {
  const [factor, prefix] = isBytes ? sizeUnit(peak) : [1, ""];
  const scaled = peak / factor || 1;
  const least = Math.max(scaled / INTERVALS_MAX, isCount || (isBytes && factor === 1) ? 1 : 0);
  const power = 10 ** Math.floor(Math.log10(least));
  const step = [1, 2, 5, 10].map((multiple) => multiple * power).find((one) => one >= least);
  const ticks = Array.from({ length: Math.ceil(scaled / step) + 1 }, (_, index) => index * step);
  const labels = ticks.map((tick) => tick.toLocaleString("en-US", { notation: "compact", maximumSignificantDigits: 3 }));
  return { title: prefix + unit, labels, top: ticks.at(-1) * factor };
}

/** Return [time, label] for the round times between `start` and `end`. */
export function timeAxis(start, end) {
  const step = 1000 * (TIME_STEPS_S.find((one) => end - start <= 1000 * one * INTERVALS_MAX) ?? TIME_STEPS_S.at(-1));
  const first = Math.ceil(start / step) * step;
  const times = Array.from({ length: Math.floor((end - first) / step) + 1 }, (_, index) => first + index * step);
  return times.map((ms) => [ms, step < 60_000 ? clock(ms) : clock(ms).slice(0, -3)]);
}

/** Split the points that have a value for `key` into runs without gaps. */
function runsOf(points, key) {
  const runs = [];
  points.forEach((point, index) => {
    if (point[key] === undefined) return;
    if (points[index - 1]?.[key] === undefined || point.time_ms - points[index - 1].time_ms > GAP_MS) runs.push([]);
    runs.at(-1).push(point);
  });
  return runs;
}

/** Render `series`, each {key, label, kind}, on one scale. The pointer selects the same time in all charts. */
export function chart(points, { title, series, text, ...scale }) {
  const end = points.at(-1)?.time_ms ?? Date.now();
  const start = Math.min(points[0]?.time_ms ?? end, end - SPAN_MIN_MS);
  const peak = Math.max(0, ...series.flatMap(({ key }) => points.map((point) => point[key] ?? 0)));
  const axis = valueAxis(peak, scale);
  const x = (ms) => ((100 * (ms - start)) / (end - start)).toFixed(2);
  const y = (value) => (100 - (100 * value) / axis.top).toFixed(2);
  const shown = (hoveredMs && points.find((point) => point.time_ms >= hoveredMs)) || points.at(-1);
  const hover = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    hoveredMs = event.type === "pointerleave" ? null : start + ((end - start) * (event.clientX - box.left)) / box.width;
    redraw();
  };
  const curve = ({ key, kind = "accent" }) => {
    const runs = runsOf(points, key);
    const trace = (run) => `M${run.map((point) => `${x(point.time_ms)},${y(point[key])}`).join("L")}h0`;
    const area = (run) => `${trace(run)}V100H${x(run[0].time_ms)}z`;
    return h(`g.${kind}`, h("path.area", { d: runs.map(area).join("") }), h("path.trace", { d: runs.map(trace).join("") }));
  };
  const reading = ({ key, label, kind = "accent" }) =>
    h("span", label && [h(`span.swatch.${kind}`), h("span.muted", `${label} `)], h("strong", shown?.[key] === undefined ? "–" : text(shown[key])));
  const valueTick = (label, index) => {
    const level = `${100 - (100 * index) / (axis.labels.length - 1)}%`;
    return [h("line.grid", { x1: 0, x2: "100%", y1: level, y2: level }), h("text.value", { x: -8, y: level }, label)];
  };
  const timeTick = ([ms, label]) => [h("line.grid", { x1: `${x(ms)}%`, x2: `${x(ms)}%`, y1: 0, y2: "100%" }), h("text.time", { x: `${x(ms)}%`, y: "100%", dy: 17 }, label)];
  return h("section.card.chart", { id: `chart-${series[0].key}` },
    h("header", h("h2", title), h("div.readings", series.map(reading))),
    h("div.plot", h("svg", { role: "img", "aria-label": `${title} over time, peak ${text(peak)}`, onpointermove: hover, onpointerleave: hover },
      h("text.unit", { x: -34, y: -14 }, axis.title),
      axis.labels.map(valueTick),
      timeAxis(start, end).map(timeTick),
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, series.map(curve),
        hoveredMs && shown ? h("line.cursor", { x1: x(shown.time_ms), x2: x(shown.time_ms), y1: 0, y2: 100 }) : null))),
    h("footer", h("span", `Peak ${text(peak)}`), h("span", hoveredMs && shown ? `At ${clock(shown.time_ms)}` : "Local time")));
}
