"""`dfs watch` flushes each event in the chosen format, survives an outage, and ends with the usual exit codes."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dfs.cli.exit_codes import EXIT_BROKEN_PIPE, EXIT_INTERRUPTED, EXIT_NOT_FOUND, EXIT_REFUSED
from dfs.client import DfsClient
from dfs.rules.formatting import utc_time
from dfs.testing.cluster import ClusterUnderTest

pytestmark = pytest.mark.long

WAIT_S = 60.0
ODD_NAME = b"/w/a b\n\xff"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[ClusterUnderTest]:
    settings = {"replication": "1"}
    with ClusterUnderTest(tmp_path_factory.mktemp("watch"), masters=1, chunk_servers=1, settings=settings) as running:
        yield running


@pytest.fixture
def admin(cluster) -> Iterator[DfsClient]:
    with cluster.client(timeout_s=WAIT_S) as client:
        if client.exists("/w"):
            client.delete("/w", recursive=True)
        client.make_directory("/w")
        client.touch(ODD_NAME, mtime_ms=1000)
        yield client


@contextmanager
def watching(cluster: ClusterUnderTest, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    # A shell's background job inherits an ignored SIGINT, but this command must receive it.
    command = ["env", "--default-signal=INT", sys.executable, "-P", "-m", "dfs", "watch", "--initial", *options, "/w"]
    environ = {**os.environ, "DFS_CONFIG": str(cluster.config_path)}
    environ.pop("PYTHONUNBUFFERED", None)
    with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def test_lines_are_escaped_and_ctrl_c_ends_the_command(cluster, admin):
    with watching(cluster, "--settle", "10ms") as process:
        assert process.stdout.readline() == b"changed /w/a b\\n\xff\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == EXIT_INTERRUPTED
        assert b"Traceback" not in process.stderr.read()


def test_null_terminates_each_field_and_a_closed_pipe_ends_the_command(cluster, admin):
    with watching(cluster, "-0") as process:
        expected = b"changed\0" + ODD_NAME + b"\0"
        assert process.stdout.read(len(expected)) == expected
        process.stdout.close()
        admin.touch("/w/next")
        assert (process.wait(WAIT_S), process.stderr.read()) == (EXIT_BROKEN_PIPE, b"")


def test_json_has_one_line_per_event_until_the_directory_is_gone(cluster, admin):
    path = admin.realpath(ODD_NAME)
    with watching(cluster, "--json") as process:
        changed = {"event": "changed", "path": path, "size": 0, "mtime": utc_time(1000), "mtime_ms": 1000}
        assert json.loads(process.stdout.readline()) == changed
        admin.delete("/w", recursive=True)
        assert json.loads(process.stdout.readline()) == {"event": "removed", "path": path}
        assert process.wait(WAIT_S) == EXIT_NOT_FOUND
        assert process.stderr.read() == b"dfs: watch: the watched directory '/w' was removed or renamed\n"


def test_an_outage_is_a_warning_and_a_revoked_key_an_error(cluster, admin, tmp_path):
    admin.keys.key_file(admin.keys.create("watcher", "/w", "list")).write(tmp_path / "key")
    with watching(cluster, "--key-file", str(tmp_path / "key"), "--timeout", "3") as process:
        assert process.stdout.readline().startswith(b"changed ")
        cluster.kill("m1")
        assert process.stderr.readline().startswith(b"dfs: watch: warning: events are delayed")
        cluster.start("m1")
        admin.touch("/w/later")
        assert process.stdout.readline() == b"changed /w/later\n"
        admin.keys.revoke("watcher")
        assert (process.wait(WAIT_S), process.stdout.read()) == (EXIT_REFUSED, b"")
        assert b"revoked" in process.stderr.read()
