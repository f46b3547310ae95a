"""docs/reference/performance.md and its plots, written from a report. Run `make performance`.

matplotlib (the optional extra `bench`) draws the curves as SVG files. The same report gives the same bytes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from bench.aims import DFS, PEER
from bench.figures import Report
from bench.table import machine_line, markdown, options_line

HEAD: Final = """\
# Performance

Written by `make performance`; do not edit. `make bench` measures the same on your machine, beside its own limits, in
about fifteen minutes; `make bench QUICK=1` in three.

| | |
| --- | --- |
| commit | {commit} |
| when | {when} |
| machine | {machine} |
| options | {options} |

{clients}

Three masters, four chunk servers, 3 replicas, every acknowledged write fsynced on all of them (but for `put,
unsynced`). All share the processors and the disk of this one machine. Clients are processes. `dfs is` compares with the
line it stands in: 2.00x is twice as fast. `3x` makes three copies, as replication 3 stores three. A `~` marks what was
noisy, or where the quartiles of the rounds lie far apart.

"""
APART: Final = """\
**`dfs` is a client on another machine than the servers**: it has a network namespace of its own, and every byte passes
a virtual link and a switch. The delay and the limit of a real cable are not in the figures. `dfs, same machine` is a
client on the chunk servers' machine, which hand it their open files to read from."""
TOGETHER: Final = """\
All clients were on the servers' machine, where chunk servers hand them their open files to read from. Clients elsewhere
are measured when root runs it."""
BESIDE: Final = """\
`peer` is {peer}.
The same work is done in its mounted folder, in the same run. Its own servers take processor time all along, also while
dfs is measured.

"""
GROWTH: Final = """\
## How cost grows

`python -m bench.linear` measures the masters at 10,000 and at 1,000,000 files.

"""


class Plot(NamedTuple):
    title: str
    x: str
    y: str
    is_log: bool  # the y axis; x always is


PLOTS: Final = {
    "size": Plot("One file, 3 replicas, fsynced", "bytes of the file", "seconds", True),
    "count": Plot("A tree of 4 KiB files", "files", "microseconds for each file", True),
    "entries": Plot("One directory", "entries", "microseconds", True),
    "clients": Plot("Single calls", "client processes", "calls per second", False),
}
SIZE_INCHES: Final = (6.4, 4.0)


def write(report: Report, path: Path, peer: str = "") -> None:
    """Write the page, and its plots into a folder of its name beside it; `peer` says what dfs was compared with."""
    plots = path.with_suffix("")
    draw(report, plots)
    path.write_text(page(report, plots.name, peer), encoding="utf-8")


def page(report: Report, plots: str, peer: str = "") -> str:
    """Return the page; `plots` is the folder of the SVG files as seen from it."""
    is_apart = any(figure.key.subject == DFS for figure in report.figures)
    head = HEAD.format(
        commit=report.commit,
        when=report.when,
        machine=machine_line(report.machine),
        options=options_line(report),
        clients=APART if is_apart else TOGETHER,
    )
    if any(figure.key.subject == PEER for figure in report.figures):
        head += BESIDE.format(peer=peer or "another file system")
    pictures = [
        f"![{plot.title}]({plots}/growth-{name}.svg)\n" for name, plot in PLOTS.items() if report.curves_of(name)
    ]
    return head + markdown(report) + "\n" + GROWTH + "\n".join(pictures)


def draw(report: Report, folder: Path) -> list[Path]:
    """Draw what there are curves of; return the files."""
    folder.mkdir(parents=True, exist_ok=True)
    return [_draw(name, plot, report, folder) for name, plot in PLOTS.items() if report.curves_of(name)]


def _draw(name: str, plot: Plot, report: Report, folder: Path) -> Path:
    import matplotlib as mpl  # noqa: PLC0415 - optional: tables need none
    from matplotlib.figure import Figure  # noqa: PLC0415

    path = folder / f"growth-{name}.svg"
    with mpl.rc_context({"svg.hashsalt": name, "svg.fonttype": "none", "font.size": 10}):
        figure = Figure(figsize=SIZE_INCHES, layout="constrained")
        axes = figure.add_subplot()
        for curve in report.curves_of(name):
            axes.plot(curve.x, curve.y, marker="o", markersize=4, label=curve.line)
        axes.set_xscale("log", base=2 if name in ("size", "clients") else 10)
        if plot.is_log:
            axes.set_yscale("log")
        else:
            axes.set_ylim(bottom=0)
        axes.set_title(plot.title)
        axes.set_xlabel(plot.x)
        axes.set_ylabel(plot.y)
        axes.grid(visible=True, alpha=0.3)
        axes.legend(frameon=False)
        figure.savefig(path, metadata={"Date": None})
    return path
