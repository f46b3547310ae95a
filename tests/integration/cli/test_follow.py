"""`dfs tail -f` prints each record once and in order, during appends and a crash of the tail's head server."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record, parse_records
from dfs.cli.exit_codes import EXIT_INTERRUPTED
from dfs.errors import DfsError
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.appenders import PATH, locate, read_journal

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
CHUNK_SIZE = 256 * 1024  # small, so that the records fill several chunks
RECORDS, SIZE_MAX = 2000, 20_000
WAIT_S = 120.0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path, masters=1, chunk_size=CHUNK_SIZE) as made:
        yield made


def begin(cluster: ClusterUnderTest, output: Path, *words: str) -> subprocess.Popen[bytes]:
    environ = {**os.environ, "DFS_CONFIG": str(cluster.config_path), "DFS_SETTINGS": str(cluster.folder / "settings")}
    with output.open("wb") as file:
        # A shell's background job inherits an ignored SIGINT, but this command must receive it.
        command = ["env", "--default-signal=INT", sys.executable, "-P", "-m", *words]
        return subprocess.Popen(command, env=environ, stdout=file, stderr=subprocess.PIPE)


def head_server(cluster: ClusterUnderTest) -> str:
    """Return the name of the head server, which orders the records, or "" if no tail is open."""
    with cluster.client() as client:
        reply = locate(client, PATH)
    return reply.servers[reply.tail[0].chain[0]].name if reply.tail else ""


def test_tail_f_prints_everything_across_rollovers_and_a_head_server_crash(
    cluster: ClusterUnderTest, tmp_path: Path
) -> None:
    printed, journal = tmp_path / "printed", tmp_path / "acks-1"
    first = make_record(2, 1, 100)
    with cluster.client() as client:
        client.append_record(PATH, first)
    follower = begin(cluster, printed, "dfs", "tail", "-f", "-c", "+1", PATH)
    words = ["tests.support.chaos.appenders", "--appender", "1", "--config", str(cluster.config_path)]
    words += ["--journal", str(journal), "--records", str(RECORDS), "--seed", "7", "--size-max", str(SIZE_MAX)]
    appender: subprocess.Popen[bytes] | None = None
    try:
        wait_until(lambda: printed.read_bytes() == first, WAIT_S, "tail -f has started")
        appender = begin(cluster, tmp_path / "appender", *words)
        wait_until(lambda: printed.stat().st_size > CHUNK_SIZE, WAIT_S, "more than a chunk is printed")
        assert appender.poll() is None, "output must appear while the file is still growing"
        victim: list[str] = []

        def has_owner() -> bool:
            try:
                victim[:] = [head_server(cluster)]
            except DfsError:
                return False
            return bool(victim[0])

        wait_until(has_owner, WAIT_S, "a tail is open", interval_s=0.01)
        reported = len(read_journal(journal, 1))
        cluster.kill(victim[0])
        assert appender.wait(WAIT_S) == 0, appender.communicate()
        acknowledged = read_journal(journal, 1)
        assert reported < len(acknowledged) == RECORDS, "the head server must be killed during the appends"
        with cluster.client() as client:
            content = b"".join(client.read(PATH))
            wait_until(lambda: printed.stat().st_size >= len(content), WAIT_S, "everything is printed")
            assert client.stat(PATH).extent_count >= 3, "it rolled over"
        assert follower.poll() is None, "tail -f runs until it is interrupted"
        assert printed.read_bytes() == content
        assert len(check_exactly_once(content, [*acknowledged, Acknowledged(2, 1, 0)])) == RECORDS + 1
        sealed = cluster.run_cli("admin", "seal", PATH)
        assert sealed.returncode == 0, sealed.stderr
        assert b"sealed" in sealed.stdout
        assert b"has no open tail" in cluster.run_cli("admin", "seal", PATH).stdout
    finally:
        if appender is not None:
            appender.kill()
            appender.communicate()
        follower.send_signal(signal.SIGINT)
        _, errors = follower.communicate(timeout=WAIT_S)
    assert follower.returncode == EXIT_INTERRUPTED
    assert errors == b"\ndfs: tail: interrupted\n", "tail must not report a replaced file"
    assert len(parse_records(printed.read_bytes())) == RECORDS + 1
