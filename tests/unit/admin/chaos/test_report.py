"""The report of `dfs chaos` matches the history, and its timeline is valid SVG."""

import io
import math
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from dfs.admin.chaos.linearizability import Call
from dfs.admin.chaos.records import Acknowledged, Copied, History, TimedCall, make_record
from dfs.admin.chaos.report import About, assemble, exit_code, lines, load, write
from dfs.admin.chaos.timeline import Chart, build_timeline, nice_ceiling
from dfs.admin.chaos.verdict import ExecutedFault, Outcome, RunLog, Verdict, check_run
from dfs.errors import NotFound
from dfs.rules.checksum import crc32c

ABOUT = About("r-1", 'test <&> "1"', False, 7, 0, "1.0", "dfs chaos run --seed 7")


def run_log(**changes: object) -> RunLog:
    moments = [
        ExecutedFault("kill-leader", ("m2",), 2.0, 4.0, 5.0),
        ExecutedFault("pause-server", ("c<1>",), 6.0, 7.0, 7.5),
    ]
    return RunLog(**{"began_s": 100.0, "moments": moments, "ended_s": 110.0, **changes})  # type: ignore[arg-type]


def history(extra: list[TimedCall] | None = None) -> History:
    """Return a history with a write every 0.1 s except from 2 s to 3.5 s, and a static file that is put and read."""
    made = History()
    static = "/.chaos-x/0/staticfile0"
    calls = [TimedCall(static, "put", 5, "ok", "done", 99.0, 99.1, False)]
    for number in range(99):
        at_s = 100 + (number + 1) / 10
        if not 102 < at_s < 103.5:
            calls.append(TimedCall("/.chaos-x/0/dir0", "touch", ("a", number), "ok", "done", at_s - 0.01, at_s, False))
    calls += [TimedCall(static, "read", None, 5, "done", 108.0, 108.1, True), *(extra or [])]
    for index, call in enumerate(calls):
        made.timed.append(call)
        made.counts[f"{call.name} {call.outcome}"] += 1
        if call.outcome == "done":
            made.calls.append(Call(call.key, call.name, call.argument, call.result, 2 * index, 2 * index + 1))
            if not call.is_read:
                made.changed_s.append((call.begun_s, call.ended_s))
        elif call.is_read:
            made.failed_reads.append((call.begun_s, call.ended_s, f"read: {call.outcome}"))
    return made


def verdict(made: History, log: bytes = b"", acknowledged: tuple[Acknowledged, ...] = (), **changes: object) -> Verdict:
    return check_run(made, acknowledged, log, (), run_log(**changes))


def broken(found: Verdict) -> list[str]:
    return [guarantee.name for guarantee in found.promises if guarantee.broken]


def test_valid_history_is_clean_and_its_stall_is_reported() -> None:
    record = make_record(1, 1, 50)
    found = verdict(history(), record, (Acknowledged(1, 1, 0),))
    assert (found.outcome, found.doubts) == (Outcome.CLEAN, ())
    (gap,) = found.gaps
    assert math.isclose(gap.begin_s, 2.0)
    assert math.isclose(gap.length_s, 1.5)
    assert gap.faults == ("kill-leader m2",)
    assert math.isclose(found.fault_gaps_s["kill-leader"][0], 1.5)
    assert found.fault_gaps_s["pause-server"][0] < 0.2


@pytest.mark.parametrize(
    ("call", "name"),
    [
        (TimedCall("/.chaos-x/0/dir0", "list", None, ("b",), "done", 109, 109.1, True), "names are linearizable"),
        (
            TimedCall("/.chaos-x/0/file0", "read", None, -1, "done", 109, 109.1, True),
            "contents are whole and linearizable",
        ),
        (
            TimedCall("/.chaos-x/0/staticfile0", "read", None, "missing", "done", 109, 109.1, True),
            "nothing acknowledged is lost",
        ),
        (
            TimedCall("/.chaos-x/0/file0", "read", None, None, "connection_failed", 109, 109.1, True),
            "every read is answered",
        ),
    ],
)
def test_one_wrong_result_violates_its_guarantee(call: TimedCall, name: str) -> None:
    found = verdict(history([call]))
    assert name in broken(found)
    assert found.outcome is Outcome.BROKEN


def test_lost_duplicated_and_torn_records_are_violations() -> None:
    one, two = make_record(1, 1, 50), make_record(1, 2, 50)
    acknowledged = (Acknowledged(1, 1, 0), Acknowledged(1, 2, len(one)))
    assert broken(verdict(history(), one + two, acknowledged)) == []
    for log in (one, one + one + two, one + two[:-1], one + two[:-1] + b"?", b""):
        assert broken(verdict(history(), log, acknowledged)) == ["each acknowledged append is there exactly once"]


def test_log_copies_must_be_prefixes_with_all_acknowledged_records() -> None:
    one, two = make_record(1, 1, 50), make_record(1, 2, 50)
    acknowledged, log = (Acknowledged(1, 1, 0), Acknowledged(1, 2, len(one))), one + two
    fine = [Copied(0, crc32c(b""), 0), Copied(len(one), crc32c(one), len(one)), Copied(len(log), crc32c(log), 0)]
    assert broken(check_run(history(), acknowledged, log, (), run_log(), fine)) == []
    for bad in (
        Copied(0, crc32c(b""), len(one)),  # lacks a record that was acknowledged earlier
        Copied(len(two), crc32c(two), 0),  # different content
        Copied(len(log) + 1, crc32c(log + b"?"), 0),  # longer than the final file
    ):
        found = check_run(history(), acknowledged, log, (), run_log(), [*fine, bad])
        assert broken(found) == ["each acknowledged append is there exactly once"]


def test_unreadable_object_at_the_end_is_data_loss() -> None:
    found = check_run(
        history(), (), b"", ["/.chaos-x/0: file1 is inaccessible although the cluster is healthy"], run_log()
    )
    assert broken(found) == ["nothing acknowledged is lost"]


def test_stopped_or_faultless_run_is_inconclusive() -> None:
    assert verdict(history(), stopped="by SIGINT").outcome is Outcome.INCONCLUSIVE
    assert verdict(history(), moments=[]).outcome is Outcome.INCONCLUSIVE
    assert verdict(history(), left=["kill-leader m1: no"]).outcome is Outcome.INCONCLUSIVE
    wrong = TimedCall("/.chaos-x/0/file0", "read", None, -1, "done", 109, 109.1, True)
    assert verdict(history([wrong]), stopped="by SIGINT").outcome is Outcome.BROKEN, "a violation takes precedence"


def test_report_round_trips(tmp_path: Path) -> None:
    made = history()
    report = assemble(ABOUT, check_run(made, (), b"", (), run_log()), run_log(), made.timed)
    files = write(tmp_path / "r", report, run_log(), made.timed)
    assert {"report.txt", "report.json", "history.jsonl", "timeline.svg"} <= {path.name for path in files}
    assert load(tmp_path / "r") == report
    assert exit_code(report) == 0
    text = (tmp_path / "r" / "report.txt").read_text()
    assert text.startswith("CLEAN")
    assert all(words in text for words in ("kill-leader", "names are linearizable", "for 1.50 s", "--seed 7"))
    assert len((tmp_path / "r" / "history.jsonl").read_bytes().splitlines()) == len(made.timed)
    with pytest.raises(NotFound):
        load(tmp_path)


def test_text_report_explains_a_violation() -> None:
    made = history([TimedCall("/.chaos-x/0/dir0", "list", None, ("b",), "done", 109, 109.1, True)])
    text = "\n".join(lines(assemble(ABOUT, check_run(made, (), b"", (), run_log()), run_log(), made.timed)))
    assert text.startswith("BROKEN")
    assert "cannot linearize" in text


def test_chart_is_well_formed_and_shows_every_fault_and_stall() -> None:
    made = history()
    found = check_run(made, (), b"", (), run_log())
    timeline = build_timeline(made.timed, run_log(), found.gaps)
    root = ET.parse(io.StringIO(Chart(timeline).svg('a <title> & "more"', "sub"))).getroot()
    assert root.tag == "{http://www.w3.org/2000/svg}svg"
    texts = [element.text or "" for element in root.iter("{http://www.w3.org/2000/svg}text")]
    assert {'a <title> & "more"', "kill leader m2", "pause server c<1>", "1.5 s"} <= set(texts)
    width, height = float(root.attrib["width"]), float(root.attrib["height"])
    for box in root.iter("{http://www.w3.org/2000/svg}rect"):
        x, y = float(box.attrib.get("x", 0)), float(box.attrib.get("y", 0))
        assert x >= 0, box.attrib
        assert y >= 0, box.attrib
        assert x + float(box.attrib["width"]) <= width + 2, box.attrib
        assert y + float(box.attrib["height"]) <= height, box.attrib
    for line in root.iter("{http://www.w3.org/2000/svg}polyline"):
        assert all(
            0 <= float(n) <= max(width, height) for pair in line.attrib["points"].split() for n in pair.split(",")
        )


def test_empty_run_still_has_a_chart() -> None:
    empty = RunLog(0.0, ended_s=0.0)
    ET.fromstring(Chart(build_timeline([], empty, [])).svg("t", "s"))
    verdict = check_run(History(), (), b"", (), empty)
    assert verdict.outcome is Outcome.INCONCLUSIVE
    assert list(lines(assemble(ABOUT, verdict, empty, [])))


@pytest.mark.parametrize(("value", "ceiling"), [(0, 4), (1, 1), (3, 4), (7, 8), (9, 10), (101, 200), (0.3, 0.4)])
def test_axis_ends_at_a_round_number(value: float, ceiling: float) -> None:
    assert math.isclose(nice_ceiling(value), ceiling)


def test_rates_count_successful_calls() -> None:
    timeline = build_timeline(history().timed, run_log(), [])
    total = sum(sum(values) for values in timeline.rates.values()) * timeline.slot_s
    assert round(total) == sum(100 <= call.ended_s < 110 for call in history().timed)
