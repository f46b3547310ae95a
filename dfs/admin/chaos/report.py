"""Write and load the report directory of a chaos run: text, JSON, the call history, and the timeline chart.

    report.txt, report.json   the result of each check, the faults, the write stalls and the call counts
    history.jsonl             every call, with its start and end time, path, arguments and result
    timeline.svg              throughput and latency, with faults shaded and write stalls as black bars
    timeline.png              the same chart, if cairosvg (the `picture` extra) is installed

A paused or partitioned leader stalls writes for longer than a killed one, because a client waits half a second before
it asks the other masters. A paused chunk server delays appends to its tails for up to 5 seconds, or 7.5 with large
records.
"""

import importlib
import importlib.util
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from dfs.admin.chaos.linearizability import UNKNOWN
from dfs.admin.chaos.records import TimedCall
from dfs.admin.chaos.timeline import Chart, Timeline, build_timeline
from dfs.admin.chaos.verdict import ExecutedFault, Outcome, RunLog, Verdict, quantile
from dfs.errors import ConfigError, NotFound
from dfs.rules.formatting import count_text

TEXT, JSON, HISTORY, SVG, PNG = "report.txt", "report.json", "history.jsonl", "timeline.svg", "timeline.png"
PNG_LIBRARY = "cairosvg"  # installed by the `picture` extra
GAPS_SHOWN = 20
VIOLATION_CHARS_SHOWN = 2000  # characters per violation in the text report; report.json has the full text


@dataclass(frozen=True, slots=True)
class About:
    """The metadata of a chaos run. `again` is the command that repeats the run with the same fault schedule."""

    run_id: str
    cluster: str
    is_throw_away: bool
    seed: int
    begun_ms: int
    version: str
    again: str


class Report(msgspec.Struct, frozen=True):
    """The content of report.json."""

    about: About
    outcome: str  # clean, broken, inconclusive
    duration_s: float
    verdict: Verdict
    moments: list[ExecutedFault]
    skipped: list[str]
    timeline: Timeline


_DECODER: msgspec.json.Decoder[Report] = msgspec.json.Decoder(Report)


def assemble(about: About, verdict: Verdict, run_log: RunLog, calls: Sequence[TimedCall]) -> Report:
    outcome, duration_s = verdict.outcome.name.lower(), run_log.ended_s - run_log.began_s
    timeline = build_timeline(calls, run_log, verdict.gaps)
    return Report(about, outcome, duration_s, verdict, list(run_log.moments), list(run_log.skipped), timeline)


def write(directory: Path, report: Report, run_log: RunLog, calls: Sequence[TimedCall]) -> list[Path]:
    """Write the report files into `directory`, creating it if necessary, and return their paths."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
        (directory / TEXT).write_text("\n".join(lines(report)) + "\n", encoding="utf-8")
        (directory / JSON).write_bytes(msgspec.json.format(msgspec.json.encode(report)) + b"\n")
        with (directory / HISTORY).open("wb") as file:
            for call in calls:
                file.write(msgspec.json.encode(_row(call, run_log.began_s)) + b"\n")
        return [directory / TEXT, directory / JSON, directory / HISTORY, *write_pictures(directory, report)]
    except OSError as error:
        raise ConfigError(f"cannot write the report to {directory}: {error.strerror or error}") from None


def _row(call: TimedCall, began_s: float) -> dict[str, Any]:
    """Convert a call to a row of history.jsonl. Times count from the chaos run's start; setup times are negative."""
    return {
        "begin_s": round(call.begun_s - began_s, 6),
        "end_s": round(call.ended_s - began_s, 6),
        "key": str(call.key),
        "name": call.name,
        "argument": call.argument,
        "result": None if call.result is UNKNOWN else call.result,
        "outcome": call.outcome,
        "is_read": call.is_read,
    }


def write_pictures(directory: Path, report: Report) -> list[Path]:
    """Write the timeline as SVG, and also as PNG if cairosvg is installed."""
    svg = Chart(report.timeline).svg(_title(report), _subtitle(report))
    (directory / SVG).write_text(svg, encoding="utf-8")
    if importlib.util.find_spec(PNG_LIBRARY) is None:
        return [directory / SVG]
    importlib.import_module(PNG_LIBRARY).svg2png(bytestring=svg.encode(), write_to=str(directory / PNG), scale=1.5)
    return [directory / SVG, directory / PNG]


def load(directory: Path) -> Report:
    """Load the report that `dfs chaos run` wrote into `directory`."""
    path = directory / JSON
    try:
        return _DECODER.decode(path.read_bytes())
    except FileNotFoundError:
        raise NotFound(f"{directory} is not a report directory of `dfs chaos run`: {path} does not exist") from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror or error}") from None
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"{path} is not a valid report for this version of dfs: {error}") from None


def exit_code(report: Report) -> int:
    return Outcome[report.outcome.upper()].value


def lines(report: Report) -> Iterator[str]:
    verdict, about = report.verdict, report.about
    yield f"{report.outcome.upper()}: {_title(report)}"
    yield f"{_subtitle(report)}; run {about.run_id}"
    yield ""
    for guarantee in verdict.promises:
        yield f"  {'BROKEN' if guarantee.broken else 'held  '}  {guarantee.name} ({guarantee.checked})"
        for description in guarantee.broken:
            yield from (f"            {line}" for line in description[:VIOLATION_CHARS_SHOWN].splitlines())
    for doubt in verdict.doubts:
        yield f"  inconclusive: {doubt}"
    yield ""
    yield f"faults: {sum(verdict.faults.values())}"
    for kind, count in verdict.faults.items():
        gaps = verdict.fault_gaps_s[kind]
        longest = f"median {quantile(gaps, 0.5):.2f} s, max {gaps[-1]:.2f} s"
        yield f"  {kind:<16} {count_text(count, 'time'):>9}; longest write stall: {longest}"
    yield from (f"  skipped: {description}" for description in report.skipped)
    yield ""
    pauses = verdict.pauses_s
    yield (
        f"time between successful writes: median {quantile(pauses, 0.5) * 1000:.1f} ms, p99"
        f" {quantile(pauses, 0.99) * 1000:.0f} ms, max {pauses[-1]:.2f} s"
        if pauses
        else "no write succeeded"
    )
    for gap in verdict.gaps[:GAPS_SHOWN]:
        active = "; ".join(gap.faults) or "no active fault"
        yield f"  at {gap.begin_s:.1f} s writes stalled for {gap.length_s:.2f} s: {active}"
    if len(verdict.gaps) > GAPS_SHOWN:
        yield f"  and {len(verdict.gaps) - GAPS_SHOWN} more"
    yield ""
    yield f"calls: {sum(verdict.calls.values())}"
    for name, count in verdict.calls.items():
        yield f"  {name:<32} {count:>8}"
    yield ""
    yield f"to repeat this fault schedule: {about.again}"


def _title(report: Report) -> str:
    about = report.about
    kind = "a throw-away cluster" if about.is_throw_away else f"cluster {about.cluster!r}"
    return f"dfs chaos on {kind}, seed {about.seed}, {report.duration_s:.0f} s"


def _subtitle(report: Report) -> str:
    verdict = report.verdict
    done = sum(count for name, count in verdict.calls.items() if name.endswith(" done"))
    held = sum(not guarantee.broken for guarantee in verdict.promises)
    faults = count_text(sum(verdict.faults.values()), "fault")
    longest = verdict.pauses_s[-1] if verdict.pauses_s else report.duration_s
    return (
        f"{report.outcome}: {held} of {len(verdict.promises)} guarantees held; {faults},"
        f" {count_text(done, 'call')} completed; longest write stall {longest:.2f} s; dfs {report.about.version}"
    )
