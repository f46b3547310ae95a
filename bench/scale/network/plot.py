"""Draws the rows of the network benchmark like Figure 3 of the GFS paper, as a self-contained SVG."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from bench.scale.network.results import LIBRARY, MOOSEFS, MOUNT, Row, network_limit

LIMIT, PAPER = "Network limit", "GFS paper"
PANELS: Final = {"read": "Random reads of 4 MB", "write": "Writes", "append": "Record appends of 1 MB"}
PAPER_RATES: Final = {"read": {1: 10.0, 16: 94.0}, "write": {1: 6.3, 16: 35.0}, "append": {1: 6.0, 16: 4.8}}  # MB/s
PAPER_MBIT: Final = 100
GREY: Final = "#7b828a"  # the background is transparent, so all colours are mid-tones
FONT: Final = f'font-family="sans-serif" font-size="13" fill="{GREY}" text-anchor="middle"'
STYLES: Final = {  # colour, dashes of the line, and the marker as a relative path
    LIMIT: (GREY, "6 4", ""),
    LIBRARY: ("#2f81f7", "none", "m-3.5 0a3.5 3.5 0 1 0 7 0a3.5 3.5 0 1 0-7 0"),
    MOUNT: ("#1a9e77", "none", "m-3-3h6v6h-6z"),
    MOOSEFS: ("#d97706", "2 3", "m0-4.5l4.5 8h-9z"),
    PAPER: ("#d6409f", "", "m0-8l8 8-8 8-8-8zm0 2.5l-5.5 5.5 5.5 5.5 5.5-5.5z"),  # hollow, to hide no other marker
}
PANEL_WIDTH, LEFT, WIDTH, TOP, HEIGHT = 300, 56, 228, 34, 200  # the last four describe the area inside the axes


def series_of(job: str, rows: Sequence[Row]) -> dict[str, Mapping[int, float]]:
    """Return the rates of a panel by series and number of clients. The paper's apply only to links of its speed."""
    servers, mbit = rows[0].servers, rows[0].mbit
    found: dict[str, Mapping[int, float]] = {
        LIMIT: {count: network_limit(job, count, mbit, [mbit] * servers) for count in range(1, servers + 1)},
        **{
            subject: {row.clients: row.rate for row in rows if (row.job, row.subject) == (job, subject)}
            for subject in (MOOSEFS, MOUNT, LIBRARY)
        },
        PAPER: PAPER_RATES[job] if mbit == PAPER_MBIT else {},
    }
    return {name: rates for name, rates in found.items() if rates}


def draw(rows: Sequence[Row]) -> str:
    """Return the SVG of the setups `library` and `mount`. Raise `ValueError` unless they ran on one kind of network."""
    rows = [row for row in rows if row.setup in ("library", "mount")]
    if len({(row.servers, row.mbit) for row in rows}) != 1:
        raise ValueError("the plot needs rows of the setup library or mount, all with the same --hosts and --mbit")
    panels, width = {job: series_of(job, rows) for job in PANELS}, len(PANELS) * PANEL_WIDTH
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="310" viewBox="0 0 {width} 310" {FONT}>',
        f"<title>Throughput with {rows[0].servers} chunk servers on links of {rows[0].mbit:g} Mbit/s</title>",
        f'<text transform="translate(16 {TOP + HEIGHT // 2}) rotate(-90)">Aggregate MB/s</text>',
    ]
    for number, (job, series) in enumerate(panels.items()):
        parts += _panel(PANELS[job], series, number * PANEL_WIDTH + LEFT)
    names = [name for name in STYLES if any(name in series for series in panels.values())]
    for number, name in enumerate(names):
        x = width / 2 + 150 * (number - len(names) / 2) + 15
        parts += [*_series(name, [(x, 295), (x + 28, 295)], [(x + 14, 295)]), _text(x + 34, 299, name, "start")]
    return "\n".join([*parts, "</svg>\n"])


def _panel(title: str, series: Mapping[str, Mapping[int, float]], left: int) -> Iterator[str]:
    clients_max = max(max(rates) for rates in series.values())
    rate_max = max(max(rates.values()) for rates in series.values())
    unit = 10.0 ** math.floor(math.log10(rate_max / 5))
    step = next(unit * factor for factor in (1, 2, 5, 10) if 5 * unit * factor >= rate_max)
    steps = math.ceil(rate_max / step)

    def point(clients: int, rate: float) -> tuple[float, float]:
        return left + WIDTH * clients / clients_max, TOP + HEIGHT * (1 - rate / (steps * step))

    yield f'<g font-weight="bold">{_text(left + WIDTH / 2, 18, title)}</g>'
    yield _text(left + WIDTH / 2, TOP + HEIGHT + 36, "Clients")
    for number in range(steps + 1):
        _, y = point(0, number * step)
        yield f'<path d="M{left} {y:.1f}h{WIDTH}" stroke="{GREY}" opacity="{0.25 if number else 1}"/>'
        yield _text(left - 6, y + 4, f"{number * step:g}", "end")
    for clients in (2**power for power in range(clients_max.bit_length())):
        yield _text(point(clients, 0)[0], TOP + HEIGHT + 18, str(clients))
    for name, rates in series.items():
        points = [point(*each) for each in sorted(rates.items())]
        yield from _series(name, points, points)


def _series(name: str, line: Sequence[tuple[float, float]], marks: Sequence[tuple[float, float]]) -> Iterator[str]:
    colour, dashes, marker = STYLES[name]
    if dashes:
        points = " ".join(f"{x:.1f},{y:.1f}" for x, y in line)
        yield f'<path d="M{points}" fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>'
    if marker:
        yield f'<path d="{"".join(f"M{x:.1f} {y:.1f}{marker}" for x, y in marks)}" fill="{colour}"/>'


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{text}</text>'
