"""Compute the throughput and latency of a chaos run over time, and render them as an SVG chart with faults and stalls.

The SVG is generated as text, so no plotting library is needed.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from xml.sax.saxutils import escape, quoteattr

from dfs.admin.chaos.records import TimedCall
from dfs.admin.chaos.verdict import ExecutedFault, Gap, RunLog, quantile

SLOTS_MAX = 240  # points per curve; more would not be visible
SLOT_S_MIN = 0.25
WIDTH_MIN, WIDTH_MAX, LEFT, RIGHT = 1280, 6400, 74, 24
SECOND_WIDTH = 10  # pixels per second in a long run, to leave room for fault labels
TOP = 86  # title and legend
LANE = 20  # height of one row of fault labels
PANEL = 210
SPACE = 46
CURVES = {"reads": "#1f77b4", "changes": "#d4711a", "appends": "#2c8c3c"}
MEDIAN, SLOW = "#555555", "#b0286a"
FAULTS = {"kill": "#d62728", "pause": "#7b52ab", "restart": "#3a7ca5", "wipe": "#8c4a2f", "fill": "#b8860b"}
LETTER = 6.2  # approximate character width at 11 px
LATENCY_MIN_S = 0.001
STEPS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600)


# --- time series


@dataclass(frozen=True, slots=True)
class Timeline:
    """Throughput and latency for each interval of `slot_s` seconds. A latency is None if no call completed in it."""

    duration_s: float
    slot_s: float
    rates: dict[str, list[float]]  # successful calls per second, by `CURVES`
    median_s: list[float | None]
    slow_s: list[float | None]  # the 99th percentile
    moments: tuple[ExecutedFault, ...]
    gaps: tuple[Gap, ...]


def build_timeline(calls: Sequence[TimedCall], run_log: RunLog, gaps: Sequence[Gap]) -> Timeline:
    """Build the time series from the successful calls, bucketed by completion time."""
    duration_s = max(run_log.ended_s - run_log.began_s, SLOT_S_MIN)
    slot_s = max(SLOT_S_MIN, duration_s / SLOTS_MAX)
    count = max(1, int(duration_s / slot_s))
    counts = {curve: [0] * count for curve in CURVES}
    latencies: list[list[float]] = [[] for _ in range(count)]
    for call in calls:
        at_s = call.ended_s - run_log.began_s
        if call.outcome == "done" and 0 <= at_s < duration_s:
            slot = min(count - 1, int(at_s / slot_s))
            curve = "appends" if call.name == "append" else "reads" if call.is_read else "changes"
            counts[curve][slot] += 1
            latencies[slot].append(call.ended_s - call.begun_s)
    for ended in latencies:
        ended.sort()
    return Timeline(
        duration_s,
        slot_s,
        {curve: [value / slot_s for value in values] for curve, values in counts.items()},
        [quantile(ended, 0.5) if ended else None for ended in latencies],
        [quantile(ended, 0.99) if ended else None for ended in latencies],
        tuple(run_log.moments),
        tuple(gaps),
    )


# --- chart


class Chart:
    """A chart with a throughput panel and a latency panel on a shared time axis."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._width = int(min(max(WIDTH_MIN, LEFT + RIGHT + timeline.duration_s * SECOND_WIDTH), WIDTH_MAX))
        self._labels = self._placed_labels()
        lanes = 1 + max((lane for _, _, lane in self._labels), default=0)
        self._rates_top = TOP + lanes * LANE + 24
        self._latency_top = self._rates_top + PANEL + SPACE
        self._bottom = self._latency_top + PANEL
        self._height = self._bottom + 62

    def _placed_labels(self) -> list[tuple[str, float, int]]:
        """Return the text, x position and row of each fault label, placed so that none overlap."""
        free_from: list[float] = []
        labels = []
        for moment in self._timeline.moments:
            description = f"{moment.fault.replace('-', ' ')} {', '.join(moment.targets)}"
            width, injected = LETTER * len(description), self._x(moment.struck_s)
            x = min(injected + 4, self._width - RIGHT - width)
            lane = next((number for number, free in enumerate(free_from) if free <= min(injected, x)), len(free_from))
            free_from[lane : lane + 1] = [max(self._x(moment.whole_s), x + width) + 8]
            labels.append((description, x, lane))
        return labels

    def svg(self, title: str, subtitle: str) -> str:
        view, font = f"0 0 {self._width} {self._height}", 'font-family="Helvetica, Arial, sans-serif" font-size="11"'
        size = f'width="{self._width}" height="{self._height}"'
        parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="{view}" {font}>',
            _box(0, 0, self._width, self._height, "white", 1),
            _text(LEFT, 28, title, size=18, weight="bold"),
            _text(LEFT, 47, subtitle, colour="#555555", size=12),
            *self._legend(),
            *self._faults(),
            *self._rates(),
            *self._gaps(),
            *self._latencies(),
            *self._times(),
            "</svg>",
        ]
        return "\n".join(parts) + "\n"

    def _x(self, at_s: float) -> float:
        return LEFT + (self._width - LEFT - RIGHT) * min(max(at_s / self._timeline.duration_s, 0.0), 1.0)

    def _legend(self) -> Iterator[str]:
        x = float(LEFT)
        lines = {f"{curve} per second": colour for curve, colour in CURVES.items()}
        for description, colour in (lines | {"median latency": MEDIAN, "p99 latency": SLOW}).items():
            yield _line(x, 65, x + 22, 65, colour, 2)
            yield _text(x + 28, 69, description)
            x += 44 + LETTER * len(description)
        yield _box(x, 58, 22, 13, FAULTS["kill"], 0.22)
        yield _box(x + 22, 58, 16, 13, FAULTS["kill"], 0.08)
        yield _text(x + 44, 69, "fault active, then recovery")
        x += 60 + LETTER * len("fault active, then recovery")
        yield _box(x, 61, 22, 7, "#111111", 0.85)
        yield _text(x + 28, 69, "writes stalled")

    def _times(self) -> Iterator[str]:
        step_s = next((step for step in STEPS_S if self._timeline.duration_s / step <= 14), 1800)
        for number in range(int(self._timeline.duration_s / step_s) + 1):
            x = self._x(number * step_s)
            yield _line(x, self._bottom, x, self._bottom + 5, "#333333", 1)
            yield _text(x, self._bottom + 18, f"{number * step_s:g} s", anchor="middle")
        middle = (LEFT + self._width - RIGHT) / 2
        yield _text(middle, self._bottom + 38, "seconds since the start of the run", anchor="middle")

    def _faults(self) -> Iterator[str]:
        for moment, (description, x, lane) in zip(self._timeline.moments, self._labels, strict=True):
            colour = FAULTS.get(moment.fault.partition("-")[0], "#444444")
            injected, undone, recovered = map(self._x, (moment.struck_s, moment.lifted_s, moment.whole_s))
            for top in (self._rates_top, self._latency_top):
                yield _box(injected, top, max(undone - injected, 1.5), PANEL, colour, 0.16)
                yield _box(undone, top, max(recovered - undone, 0.5), PANEL, colour, 0.06)
            y = TOP + lane * LANE
            yield _box(injected, y + 1, max(undone - injected, 3), LANE - 3, colour, 0.35)
            yield _box(undone, y + 1, max(recovered - undone, 1), LANE - 3, colour, 0.14)
            yield _line(injected, y + LANE - 2, injected, self._rates_top, colour, 0.7, "2,3")
            yield _text(x, y + LANE - 6, description, weight="bold")

    def _gaps(self) -> Iterator[str]:
        y = self._rates_top + PANEL - 7
        for gap in self._timeline.gaps:
            begin, end = self._x(gap.begin_s), self._x(gap.end_s)
            yield _box(begin, y, max(end - begin, 2), 7, "#111111", 0.85)
            yield _text((begin + end) / 2, y - 4, f"{gap.length_s:.1f} s", anchor="middle", weight="bold")

    # --- panels

    def _rates(self) -> Iterator[str]:
        rates = self._timeline.rates
        ceiling = nice_ceiling(max((max(values, default=0.0) for values in rates.values()), default=0.0))
        ticks = {share: f"{ceiling * share:g}" for share in (0, 0.25, 0.5, 0.75, 1)}
        yield from self._panel(self._rates_top, "calls per second", ticks)
        for curve, colour in CURVES.items():
            yield self._curve(self._rates_top, enumerate(value / ceiling for value in rates[curve]), colour)

    def _latencies(self) -> Iterator[str]:
        """Yield the SVG of the latency panel. Its scale is logarithmic, to show both milliseconds and seconds."""
        timeline = self._timeline
        worst = max((value for value in timeline.slow_s if value is not None), default=LATENCY_MIN_S)
        decades = max(1, math.ceil(math.log10(max(worst, LATENCY_MIN_S * 1.01) / LATENCY_MIN_S)))
        ticks = {decade / decades: _time(LATENCY_MIN_S * 10**decade) for decade in range(decades + 1)}
        yield from self._panel(self._latency_top, "call latency", ticks)
        for values, colour in ((timeline.slow_s, SLOW), (timeline.median_s, MEDIAN)):
            # Leave a gap in the curve where no call completed.
            for is_known, slots in groupby(enumerate(values), key=lambda slot: slot[1] is not None):
                if is_known:
                    heights = ((slot, _log_share(value or 0.0, decades)) for slot, value in slots)
                    yield self._curve(self._latency_top, heights, colour)

    def _panel(self, top: float, title: str, ticks: Mapping[float, str]) -> Iterator[str]:
        """Yield the SVG of a chart panel's frame and grid. `ticks` maps fractions of its height to axis labels."""
        width = self._width - RIGHT - LEFT
        yield _text(LEFT, top - 8, title, colour="#333333", size=12, weight="bold")
        yield _tag("rect", x=LEFT, y=top, width=width, height=PANEL, fill="none", stroke="#333333")
        for share, description in ticks.items():
            y = top + PANEL * (1 - share)
            yield _line(LEFT, y, self._width - RIGHT, y, "#dddddd", 0.8)
            yield _text(LEFT - 8, y + 4, description, anchor="end")

    def _curve(self, top: float, heights: Iterable[tuple[int, float]], colour: str) -> str:
        """Return an SVG curve through points given as (time interval index, fraction of the panel's height)."""
        points = [(self._x((slot + 0.5) * self._timeline.slot_s), top + PANEL * (1 - share)) for slot, share in heights]
        if len(points) == 1:
            return _tag("circle", cx=points[0][0], cy=points[0][1], r=1.8, fill=colour)
        path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
        return _tag("polyline", points=path, fill="none", stroke=colour, stroke_width=1.8, stroke_linejoin="round")


def nice_ceiling(value: float) -> float:
    """Round up to 1, 2, 4 or 8 times a power of ten, so that quarter ticks are round numbers."""
    if value <= 0:
        return 4.0
    power = 10.0 ** math.floor(math.log10(value))
    return next(factor * power for factor in (1, 2, 4, 8, 10) if factor * power >= value)


def _time(seconds: float) -> str:
    return f"{seconds:g} s" if seconds >= 1 else f"{seconds * 1000:g} ms"


def _log_share(seconds: float, decades: int) -> float:
    return min(math.log10(max(seconds, LATENCY_MIN_S) / LATENCY_MIN_S) / decades, 1.0)


def _line(x1: float, y1: float, x2: float, y2: float, colour: str, width: float, dash: str = "none") -> str:
    return _tag("line", x1=x1, y1=y1, x2=x2, y2=y2, stroke=colour, stroke_width=width, stroke_dasharray=dash)


def _box(x: float, y: float, width: float, height: float, colour: str, opacity: float) -> str:
    return _tag("rect", x=x, y=y, width=width, height=height, fill=colour, fill_opacity=opacity)


def _text(
    x: float,
    y: float,
    description: str,
    *,
    colour: str = "#222222",
    size: int = 11,
    weight: str = "normal",
    anchor: str = "start",
) -> str:
    return _tag("text", description, x=x, y=y, fill=colour, font_size=size, font_weight=weight, text_anchor=anchor)


def _tag(name: str, text: str = "", **attributes: str | float) -> str:
    """Return an SVG element. Underscores in attribute names become hyphens."""
    shown = [
        f"{key.replace('_', '-')}={quoteattr(value if isinstance(value, str) else f'{value:.6g}')}"
        for key, value in attributes.items()
    ]
    return f"<{name} {' '.join(shown)}>{escape(text)}</{name}>"
