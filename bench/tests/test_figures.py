"""Benchmark statistics, noise detection, target evaluation, the results table and the JSON format."""

from io import StringIO
from pathlib import Path

import msgspec
import pytest
from rich.console import Console

from bench import pair
from bench.harness.aims import AIMS, Aim, evaluate, outcomes
from bench.harness.figures import SCHEMA, Calibration, Figure, Key, Machine, Option, Report, quartiles
from bench.harness.machine import Ticks, file_system, verdict
from bench.report.table import HEADINGS, noise_lines, rows, show, summary

pytestmark = pytest.mark.long

MACHINE = Machine(2, "a processor", 8 << 30, "6.1.0", "ext4", "3.11.2")
QUIET = Calibration("calls", 0.010, 0.001, 0.05, 0.0, 0.3)


def figure(workload: str, subject: str, *samples: float, clients: int = 1, noisy: str = "") -> Figure:
    return Figure("calls", Key(workload, subject, clients), "calls", samples, noisy)


def report(*figures: Figure) -> Report:
    options: dict[str, Option] = {"preset": "full", "rounds": 3, "against": None}
    return Report("2026-01-01T00:00:00+00:00", "abc1234", MACHINE, options, figures, (QUIET,))


# --- statistics -------------------------------------------------------------------------------------------


def test_quartiles_interpolate_between_the_samples() -> None:
    assert quartiles((1.0, 2.0, 3.0, 4.0, 5.0)) == (2.0, 4.0)
    assert quartiles((4.0, 1.0)) == (1.75, 3.25)
    assert quartiles((7.0,)) == (7.0, 7.0)
    with pytest.raises(ValueError, match="no samples"):
        quartiles(())


def test_median_and_spread_tolerate_one_outlier() -> None:
    steady = figure("stat", "dfs", 100, 101, 99, 100, 5)
    assert steady.median == 100
    assert not steady.is_scattered
    assert figure("stat", "dfs", 100, 300, 20, 180, 5).is_scattered


# --- noise ------------------------------------------------------------------------------------------------


def test_a_quiet_machine_is_not_called_noisy() -> None:
    slightly = msgspec.structs.replace(QUIET, arithmetic_s=0.0115, fsync_s=0.003, others=0.2, stolen=0.01)
    assert verdict([QUIET, QUIET, slightly]) == ""


@pytest.mark.parametrize(
    ("change", "word"),
    [
        ({"arithmetic_s": 0.02}, "arithmetic once took 2.0 times"),
        ({"fsync_s": 0.009}, "fsync once took 9.0 times"),
        ({"stolen": 0.2}, "hypervisor took 20%"),
    ],
)
def test_each_noise_signal_is_reported_separately(change: dict[str, float], word: str) -> None:
    found = verdict([QUIET, QUIET, msgspec.structs.replace(QUIET, **change)])
    assert word in found
    assert ";" not in found


def test_sustained_cpu_load_is_noise_but_a_spike_is_not() -> None:
    busy = msgspec.structs.replace(QUIET, others=0.8)
    assert "other processes used 0.8 CPUs" in verdict([QUIET, busy, busy])
    assert verdict([QUIET, busy, QUIET]) == ""


def test_unprobed_machine_is_not_quiet() -> None:
    assert verdict([]) != ""


def test_cpu_time_is_parsed_from_proc_stat() -> None:
    ticks = Ticks.now("cpu  100 20 30 1000 50 6 4 90 0 0\ncpu0 1 2 3")
    assert ticks.total_s == pytest.approx(13.0)
    assert ticks.stolen_s == pytest.approx(0.9)
    assert ticks.busy_s == pytest.approx(1.6)  # excludes idle, iowait and steal


def test_the_innermost_mount_names_the_file_system(tmp_path: Path) -> None:
    (tmp_path / "a b").mkdir()
    point = str(tmp_path / "a b").replace(" ", "\\040")
    mounts = f"/dev/vda / ext4 rw 0 0\nmfs {point} fuse.mfs rw 0 0\n"
    assert file_system(tmp_path / "a b", mounts) == "fuse.mfs"
    assert file_system(tmp_path, mounts) == "ext4"


# --- aims -------------------------------------------------------------------------------------------------


def test_rate_target_uses_the_median() -> None:
    outcome = evaluate(Aim("mkdir", 1_000, 8), report(figure("mkdir", "dfs", 900, 1_100, 5_000, clients=8)))
    assert outcome is not None
    assert outcome.is_met
    assert outcome.share == pytest.approx(1.1)


def test_ratio_target_needs_its_baseline() -> None:
    aim, own = Aim("put, fsynced", 0.8, against="3x cp + fsync"), figure("put, fsynced", "dfs", 300)
    assert evaluate(aim, report(own)) is None
    outcome = evaluate(aim, report(own, figure("put, fsynced", "3x cp + fsync", 400, noisy="storm")))
    assert outcome is not None
    assert outcome.reached == pytest.approx(0.75)
    assert not outcome.is_met
    assert outcome.noisy == "storm"


def test_target_ignores_other_client_counts() -> None:
    assert outcomes(report(figure("mkdir", "dfs", 9_000, clients=2))) == []


def test_targets_are_unique() -> None:
    assert len({(aim.workload, aim.clients, aim.against) for aim in AIMS}) == len(AIMS)


# --- table ------------------------------------------------------------------------------------------------


def test_rows_are_grouped_with_their_baselines() -> None:
    found = rows(
        report(
            figure("get to a file", "cp", 1_000),
            figure("mkdir", "dfs", 600),
            figure("get to a file", "dfs", 720),
        )
    )
    assert [row.cells[:3] for row in found] == [
        ("get to a file", "1", "dfs"),
        ("get to a file", "1", "cp"),
        ("mkdir", "1", "dfs"),
    ]
    own, cp, mkdir = found
    assert own.is_own
    assert cp.cells[HEADINGS.index("dfs is")] == "0.72x"
    assert cp.cells[HEADINGS.index("aim")] == ">= 0.8x"
    assert cp.verdict == "90% of it"
    assert mkdir.cells[HEADINGS.index("aim")] == ">= 1,200"
    assert mkdir.verdict == "50% of it"


def test_noisy_or_scattered_results_are_marked() -> None:
    quiet, noisy, scattered = rows(
        report(
            figure("mkdir", "dfs", 1_300),
            figure("touch", "dfs", 1_300, noisy="other processes used 2.0 CPUs"),
            figure("rm", "dfs", 100, 1_000, 5_000),
        )
    )
    median = HEADINGS.index("median")
    assert not quiet.cells[median].endswith("~")
    assert noisy.cells[median].endswith("~")
    assert scattered.cells[median].endswith("~")


def test_target_met_on_a_noisy_machine_is_marked() -> None:
    noisy = report(figure("mkdir", "dfs", 9_999, noisy="other processes used 2.0 CPUs"))
    assert rows(noisy)[0].verdict == "met (noisy)"
    assert noise_lines(noisy) == ["calls: TOO NOISY to conclude anything: other processes used 2.0 CPUs"]
    assert summary(noisy) == "1 of 1 aims met; 1 of them on a noisy machine"


def test_terminal_table_shows_every_cell() -> None:
    found = report(figure("stat", "dfs", 7_000, clients=1), figure("stat", "local", 70_000))
    out = StringIO()
    show(found, Console(file=out, width=160))
    for row in rows(found):
        for cell in filter(None, row.cells):
            assert cell in out.getvalue()
    assert "2 CPUs (a processor), 8 GiB, Linux 6.1.0, ext4" in out.getvalue()


def test_remote_client_is_listed_before_local_client() -> None:
    found = rows(
        report(
            figure("stat", "local", 70_000),
            figure("stat", "dfs, same machine", 9_000),
            figure("stat", "dfs", 4_500),
        )
    )
    assert [row.cells[2] for row in found] == ["dfs", "dfs, same machine", "local"]
    assert found[1].cells[HEADINGS.index("dfs is")] == "0.50x"


def test_targets_do_not_apply_to_local_clients() -> None:
    beside = report(figure("stat", "dfs, same machine", 90_000), figure("stat", "local", 45_000))
    own, local = rows(beside)
    assert own.is_own
    assert own.cells[HEADINGS.index("aim")] == own.verdict == ""
    assert local.cells[HEADINGS.index("dfs is")] == "2.00x"
    assert summary(beside).startswith("no aims evaluated")


# --- pairs ------------------------------------------------------------------------------------------------


def test_two_checkouts_are_compared_by_the_ratios_of_their_rounds() -> None:
    this = report(figure("stat", "dfs", 200, 300, 40), figure("only here", "dfs", 1, 1, 1))
    other = report(figure("stat", "dfs", 100, 200, 40))
    assert pair.rows(this, other) == [
        ("stat", "1", "dfs", "100 calls/s", "200 calls/s", "1.50x", "1.25 - 1.75"),
    ]


# --- JSON -------------------------------------------------------------------------------------------------


def test_report_round_trips_through_json(tmp_path: Path) -> None:
    saved = report(figure("stat", "dfs", 7_000.5, 8_000, clients=8, noisy="x"))
    saved.save(tmp_path / "deep" / "bench.json")
    assert Report.load(tmp_path / "deep" / "bench.json") == saved


def test_report_with_another_schema_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "bench.json"
    msgspec.structs.replace(report(), schema=SCHEMA + 1).save(path)
    assert msgspec.json.decode(path.read_bytes())["schema"] == SCHEMA + 1
    with pytest.raises(ValueError, match=f"schema {SCHEMA + 1}"):
        Report.load(path)


@pytest.mark.parametrize("text", ["", "{", '{"schema": 1}', '{"figures": 7}'])
def test_invalid_report_error_names_the_file(tmp_path: Path, text: str) -> None:
    path = tmp_path / "bench.json"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(ValueError, match=r"bench\.json is not a benchmark report"):
        Report.load(path)
