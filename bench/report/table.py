"""Prints a report as a table in the terminal."""

from dataclasses import dataclass
from typing import Final

from rich.console import Console
from rich.table import Table
from rich.text import Text

from bench.harness.aims import AIMS, COLOCATED, DFS, PEER, Outcome, evaluate, outcomes, ratio
from bench.harness.figures import Figure, Key, Machine, Report
from bench.harness.machine import noise_warning
from dfs.config import GIB

HEADINGS: Final = ("workload", "clients", "subject", "median", "quartiles", "dfs is", "aim", "")
CALLS_SHOWN: Final = 4
_RIGHT = (1, 3, 4, 5)


@dataclass(frozen=True, slots=True)
class Row:
    """One result. `cells` match `HEADINGS`, `verdict` comes from `verdict_of`, and `is_own` marks the dfs row."""

    cells: tuple[str, ...]
    verdict: str
    is_own: bool


def rows(report: Report) -> list[Row]:
    """Return one row per result, grouped by workload, with dfs before its baselines."""
    found: list[Row] = []
    groups = list(dict.fromkeys((figure.key.workload, figure.key.clients) for figure in report.figures))
    order = {workload: number for number, (workload, _) in reversed(list(enumerate(groups)))}
    for workload, clients in sorted(groups, key=lambda place: (order[place[0]], place[1])):
        beside = [f for f in report.figures if (f.key.workload, f.key.clients) == (workload, clients)]
        own = report.figure(Key(workload, DFS, clients)) or report.figure(Key(workload, COLOCATED, clients))
        order_of = {DFS: 0, COLOCATED: 1}
        beside.sort(key=lambda figure: order_of.get(figure.key.subject, 2))
        found += [_row(figure, own, report) for figure in beside]
    return found


def _row(figure: Figure, own: Figure | None, report: Report) -> Row:
    key, is_own = figure.key, figure is own
    against = "" if is_own else key.subject
    aim = next((a for a in AIMS if a.key == Key(key.workload, DFS, key.clients) and a.against == against), None)
    outcome = evaluate(aim, report) if aim is not None else None
    compared = "" if is_own or own is None else f"{ratio(own, figure):.2f}x"
    verdict = verdict_of(outcome) if outcome is not None else ""
    low, high = figure.quartiles
    mark = " ~" if figure.noisy or figure.is_scattered else ""
    cells = (
        key.workload,
        str(key.clients),
        key.subject,
        f"{number(figure.median)} {figure.unit}/s{mark}",
        f"{number(low)} - {number(high)}",
        compared,
        "" if aim is None or outcome is None else aim_text(aim.at_least, against),
        verdict,
    )
    return Row(cells, verdict, is_own)


def verdict_of(outcome: Outcome) -> str:
    """Summarize whether a target was met. Both a hit and a miss are marked if the machine was noisy."""
    if outcome.is_met:
        return "met (noisy)" if outcome.noisy else "met"
    return f"{outcome.share:.0%} of it" + (" (noisy)" if outcome.noisy else "")


def aim_text(at_least: float, against: str) -> str:
    return f">= {at_least:g}x" if against else f">= {at_least:,.0f}"


def number(value: float) -> str:
    """Format a number with at least three significant digits."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def cost_table(report: Report) -> Table:
    """Return the results whose requests were counted, each with its speed relative to the peer."""
    table = Table(title="Requests per operation")
    for heading in ("workload", "subject", "of peer", "per", "Raft entries", "master calls", "most frequent calls"):
        table.add_column(heading, no_wrap=True)
    for figure in report.figures:
        if (cost := figure.cost) is not None:
            peer = report.figure(Key(figure.key.workload, PEER, figure.key.clients))
            table.add_row(
                figure.key.workload,
                figure.key.subject,
                "" if peer is None else f"{ratio(figure, peer):.2f}x",
                figure.unit.removesuffix("s"),
                f"{cost.entries:.2f}",
                f"{sum(cost.calls.values()):.2f}",
                ", ".join(f"{count:.2f} {name}" for name, count in list(cost.calls.items())[:CALLS_SHOWN]),
            )
    return table


def noise_lines(report: Report) -> list[str]:
    """Return a warning for each group that ran on a noisy machine."""
    groups = dict.fromkeys((figure.group, figure.noisy) for figure in report.figures)
    lines = [noise_warning(group, why) for group, why in groups if why]
    return lines or ["The machine was quiet enough in all groups."]


def summary(report: Report) -> str:
    evaluated = outcomes(report)
    if not evaluated:
        return "no aims evaluated: they apply to remote clients only"
    met = sum(outcome.is_met for outcome in evaluated)
    noisy = sum(bool(outcome.noisy) for outcome in evaluated)
    return f"{met} of {len(evaluated)} aims met" + (f"; {noisy} of them on a noisy machine" if noisy else "")


def origin(report: Report) -> str:
    """Say when, where and how often the figures of a page's section were measured, and whether under noise."""
    noise = " The machine failed the noise check, so read them with their ranges." if report.is_noisy else ""
    return (
        f"The figures are medians of {report.options['rounds']} rounds, from {report.when[:10]} at commit "
        f"{report.commit}, on {machine_line(report.machine)}.{noise}"
    )


def machine_line(machine: Machine) -> str:
    return (
        f"{machine.cpus} CPUs ({machine.cpu}), {machine.memory / GIB:.0f} GiB, Linux {machine.kernel}, "
        f"{machine.file_system}, Python {machine.python}, {machine.openssl}"
    )


def show(report: Report, console: Console) -> None:
    """Print the results, any noise warnings and the number of targets met."""
    table = Table(title=f"dfs {report.commit}, {report.when}", caption=machine_line(report.machine))
    for index, heading in enumerate(HEADINGS):
        table.add_column(heading, justify="right" if index in _RIGHT else "left", no_wrap=True)
    last = ""
    for row in rows(report):
        if last and row.cells[0] != last:
            table.add_section()
        last = row.cells[0]
        table.add_row(*[Text(cell) for cell in row.cells], style="bold" if row.is_own else None)
    console.print(table)
    if (costs := cost_table(report)).row_count:
        console.print(costs)
    for line in noise_lines(report):
        console.print(line, markup=False, highlight=False)
    console.print("~ marks noisy or widely spread results.", summary(report) + ".", markup=False, highlight=False)
