"""Clients of the last release and of this one append through chains with every order of old and new servers."""

import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record
from dfs.admin.local.ports import cluster_ini
from dfs.chunk.tails.pushes import PUSH_SIZE_MIN
from dfs.client import ClusterAccess, DfsClient
from dfs.testing.cluster import WAIT_S, wait_until
from tests.compat.clusters import release, running
from tests.compat.commands import ROOT
from tests.compat.releases import LAST_RELEASE, source_of
from tests.support.chaos import sabotage
from tests.support.chaos.appenders import locate

pytestmark = [pytest.mark.guarantee("Upgrades are rolling and reversible"), pytest.mark.timeout(300), pytest.mark.full]
OLD_SERVERS, NEW_SERVERS = ("c1", "c2", "c3"), ("c4", "c5", "c6")
ORDERS = set(itertools.product(("old", "new"), repeat=3))
SIZES = (2 * PUSH_SIZE_MIN, 100, PUSH_SIZE_MIN, 100)
APPENDER = """
import sys
from pathlib import Path
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config

config, records, *paths = sys.argv[1:]
with DfsClient(ClusterAccess.from_config(load_config(Path(config)))) as client:
    for path in paths:
        with client.appender(path) as appender:
            print(*(appender.append(it.read_bytes()).result() for it in sorted(Path(records).iterdir())))
"""


def open_a_tail_per_order(client: DfsClient) -> dict[str, bytes]:
    """Create files until the leader has chosen every order of servers. Return one per order, with its tail's handle."""
    found, numbers = {}, itertools.count()

    def open_another() -> bool:
        path = f"/{next(numbers)}"
        client.append_record(path, make_record(0, 1, 100))
        reply = locate(client, path)
        order = tuple("old" if reply.servers[index].name in OLD_SERVERS else "new" for index in reply.tail[0].chain)
        found[order] = path, reply.tail[0].handle
        return set(found) >= ORDERS

    wait_until(open_another, WAIT_S, "every order of servers has a tail", interval_s=0.0)
    return dict(found[order] for order in ORDERS)


def start_appender(tree: Path, number: int, config: Path, paths: list[str]) -> subprocess.Popen[str]:
    """Append the records of `SIZES` to each file with the library in `tree`. It prints a line of offsets per file."""
    records = config.parent / f"records-{number}"
    records.mkdir()
    for sequence, size in enumerate(SIZES, 1):
        (records / str(sequence)).write_bytes(make_record(number, sequence, size))
    command = [sys.executable, "-P", "-c", APPENDER, config, records, *paths]
    return subprocess.Popen(command, env={**os.environ, "PYTHONPATH": str(tree)}, stdout=subprocess.PIPE, text=True)


def test_appends_break_no_chain_of_old_and_new_servers(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    earlier, config = source_of(LAST_RELEASE, tmp_path_factory), tmp_path / "cluster.ini"
    config.write_text(cluster_ini(1, 6, 1, {"chunk_size": "2 MiB", "fsync": "no"}))
    launchers = dict.fromkeys(("m1", *OLD_SERVERS), release(earlier))
    launchers |= dict.fromkeys(NEW_SERVERS, release(ROOT, sabotage.launcher(sabotage.LOCAL_PUSHES)))
    with (
        running(config, launchers) as daemons,
        DfsClient(ClusterAccess.from_config(daemons.config)) as client,
    ):
        tails = open_a_tail_per_order(client)
        with start_appender(earlier, 1, config, [*tails]) as old, start_appender(ROOT, 2, config, [*tails]) as new:
            outputs = [process.communicate(timeout=WAIT_S)[0].splitlines() for process in (old, new)]
        assert old.returncode == new.returncode == 0
        for (path, handle), *lines in zip(tails.items(), *outputs, strict=True):
            assert locate(client, path).tail[0].handle == handle, "no append has failed the tail"
            acknowledged = [
                Acknowledged(number, sequence, int(offset))
                for number, line in enumerate(lines, 1)
                for sequence, offset in enumerate(line.split(), 1)
            ]
            client.rename(path, f"{path}.sealed")
            assert len(check_exactly_once(b"".join(client.read(f"{path}.sealed")), acknowledged)) == 1 + 2 * len(SIZES)
            (extent,) = locate(client, f"{path}.sealed").extents
            assert len(extent.replicas) == 3, "a seal keeps only the replicas that have the same checksum"
