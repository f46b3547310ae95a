"""The conversion of stored data of every format loses nothing, even if the masters are killed in the middle of it."""

import asyncio
import json
import random
import re
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.errors import ConnectionFailed
from dfs.master.admin.export import export_lines
from dfs.master.raft_state import MasterState
from dfs.net import messages as m
from dfs.raft.storage.offline import read_data_dir
from dfs.rules.feature_level import LEVEL_PREVIOUS
from dfs.testing.cluster import WAIT_S, wait_until
from tests.compat.archives import ARCHIVES, unpack
from tests.compat.clusters import adopt_as_original, running
from tests.compat.commands import Commands
from tests.compat.conversion_crashes import PHASES, PLAN, REPORT, running_masters
from tests.compat.survey import differences, survey, with_defaults
from tests.compat.third_release import follow_new_addresses
from tests.support.in_process.masters import MasterTrio

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Stored data stays readable")]

KILLS = 20  # for each format


def stored_state(data_dir: Path) -> MasterState:
    state = MasterState()
    read_data_dir(data_dir, state)
    return state


def contents(state: MasterState) -> dict[str, Any]:
    """Return the records that describe the names, attributes and bytes of all files, by their identity."""
    records = [json.loads(line) for line in export_lines(state.dump(), cluster="fixture", log_index=1)]
    return {
        f"{record['type']} {record.get('tree')} {record.get('path')} {record.get('chunk')}": record
        for record in records
        if record["type"] in ("directory", "file", "chunk", "inline")
    }


def check_converted(state: MasterState, before: dict[str, Any]) -> None:
    assert (state.level, state.parts.is_indexed, state.fault) == (LEVEL_PREVIOUS, True, None)
    state.check_invariants()
    lost = differences(before, contents(state))
    assert not lost, "\n".join(lost[:40])


@pytest.mark.parametrize("archive", ARCHIVES[: LEVEL_PREVIOUS - 1], ids=lambda path: path.name.partition(".")[0])
def test_journal_of_every_old_format_is_converted_whole(archive: Path, tmp_path: Path) -> None:
    """This needs no daemon, so CI has time for all formats. test_stored_data.py also reads the chunks."""
    cluster_ini, expected = unpack(archive, "killed", tmp_path)
    state = stored_state(load_config(cluster_ini).master("m1").data_dir)
    assert state.level == ARCHIVES.index(archive) + 1

    async def convert() -> MasterState:
        trio = MasterTrio(["m1"])
        leader = await trio.start_master("m1")
        leader.state.load(state.dump())
        trio.group.elect("m1")
        await leader.conversion.run_once()
        for path in (*expected["directories"], *expected["files"]):
            await trio.expect(m.StatReply, m.Stat(path))
        return leader.state

    check_converted(asyncio.run(convert()), contents(state))


def serves(client: DfsClient) -> bool:
    """A client gives up early if no master listens, and a busy machine starts them slowly."""
    try:
        client.stat("/sizes/size-300K")
    except ConnectionFailed:
        return False
    return True


def crash_and_recover(cluster_ini: Path, phase: str, calls: int, *, kills_all: bool) -> dict[str, Any]:
    """Let the leader die at a point of its conversion, and restart it. Return its report once the masters serve."""
    place = cluster_ini.parent
    (place / REPORT).unlink(missing_ok=True)
    (place / PLAN).write_text(json.dumps({"phase": phase, "calls": calls}))
    with running_masters(cluster_ini) as masters:
        wait_until(masters.died, WAIT_S, "the leader dies in its conversion", interval_s=0.002)
        masters.kill([*masters.processes] if kills_all else masters.died())
        masters.start_stopped()
        with DfsClient(ClusterAccess.from_config(load_config(cluster_ini)), timeout_s=WAIT_S) as client:
            wait_until(lambda: serves(client), WAIT_S, "the restarted masters serve")
    return json.loads((place / REPORT).read_text())


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize("level", [1, 3, 6])
def test_masters_that_are_killed_in_a_conversion_lose_nothing(level: int, tmp_path: Path) -> None:
    """Each kill begins with the archived masters. The chunk servers start only after the last one."""
    cluster_ini, expected = unpack(ARCHIVES[level - 1], "killed", tmp_path)
    cluster_ini.write_text(re.sub(r"(?m)^election_timeout_.*\n", "", cluster_ini.read_text()))
    data_dirs = [master.data_dir for master in load_config(cluster_ini).masters]
    for data_dir in data_dirs:
        shutil.copytree(data_dir, tmp_path / "archived" / data_dir.name)
    before, rng = contents(stored_state(data_dirs[0])), random.Random(level)
    counts: dict[str, int] = {}
    for number in range(KILLS):
        for data_dir in data_dirs:
            shutil.rmtree(data_dir)
            shutil.copytree(tmp_path / "archived" / data_dir.name, data_dir)
        adopt_as_original(data_dirs[0].parent)
        phase = list(PHASES)[(number - 1) % len(PHASES)]  # the first kill is at the very end, and measures the phases
        calls = rng.randint(1, counts[phase]) if counts else 0
        report = crash_and_recover(cluster_ini, phase, calls, kills_all=bool(number % 2))
        counts = counts or report["counts"]
        print(f"format {level}: {phase}, call {calls} of {counts[phase]}: {report['where']}", file=sys.stderr)  # noqa: T201
        assert report["phase"] == phase
        converted = [state for state in map(stored_state, data_dirs) if state.level == LEVEL_PREVIOUS]
        assert len(converted) >= 2, "a quorum has the new level on disk"
        for state in converted:
            check_converted(state, before)

    for key in ("level3", "level4", "opened", "locks"):  # test_stored_data.py checks them
        expected.pop(key, None)
    with Commands(cluster_ini) as dfs, running(cluster_ini):
        if level >= 3:
            follow_new_addresses(dfs, cluster_ini)
            del expected["counts"]["snapshot_count"]  # the schedules have become due
        lost = differences(with_defaults(expected), survey(dfs))
        assert not lost, "\n".join(lost[:40])
