"""On a pseudo-terminal, reporting commands fit the width and show everything that they print to a pipe."""

import contextlib
import json
import os
import pty
import re
import subprocess
import sys
import termios

import pytest

from dfs.testing.cluster import ClusterUnderTest
from tests.support.forking import ForkServer

pytestmark = pytest.mark.long

HOST = "storage-node-01.rack-12.frankfurt.example.com"
DIRECTORY = "/projects/quarterly reports of the finance team"
FILE = f"{DIRECTORY}/revenue by region.csv"
# Makes HOST a name of the loopback address in the daemons and commands, without a DNS query.
RESOLVER = f"""\
import socket
resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, *args, **more: resolve("127.0.0.1" if host == {HOST!r} else host, *args, **more)
"""
REPORTS = [
    ("status",),
    ("df",),
    ("config",),
    ("admin", "masters"),
    ("admin", "masters", "--verify"),
    ("admin", "report"),
    ("admin", "backup", "--list"),
    ("secret", "status"),
    ("key", "ls"),
    ("quota", "ls"),
    ("trash",),
    ("snapshot", "ls"),
    ("snapshot", "schedule", "ls"),
    ("ls", "-n", FILE),
    ("du", FILE),
    ("count", "-q", DIRECTORY),
    ("stat", FILE),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("tty")
    (directory / "sitecustomize.py").write_text(RESOLVER)
    hosts = dict.fromkeys(("m1", "c1", "c2"), "127.0.0.1")
    settings = {"replication": "2", "encrypt": "yes"}
    made = ClusterUnderTest(directory, masters=1, chunk_servers=2, settings=settings, hosts=hosts)
    made.config_path.write_text(made.config_path.read_text().replace("127.0.0.1", HOST))
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(made), contextlib.ExitStack() as stack:
        patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
        stack.enter_context(ForkServer(os.environ))
        for command in (
            ("up",),
            ("mkdir", "-p", DIRECTORY),
            ("put", "-", FILE),
            ("rm", FILE),
            ("put", "-", FILE),
            ("snapshot", "create", DIRECTORY, "before-the-migration-of-2026"),
            ("snapshot", "schedule", "set", DIRECTORY, "--daily", "7"),
            ("quota", "set", DIRECTORY, "--bytes", "100G"),
            ("admin", "backup"),
        ):
            done = made.run_cli(*command, stdin=bytes(100_000))
            assert done.returncode == 0, done
        yield made


def on_terminal(cluster, *arguments, columns=80):
    """Return the exit code and the lines of stdout and stderr, without colours."""
    environ = {name: value for name, value in os.environ.items() if name not in ("COLUMNS", "NO_COLOR")} | {
        "DFS_CONFIG": str(cluster.config_path),
        "DFS_SETTINGS": str(cluster.folder / "metadata.json"),
        "TERM": "xterm",
    }
    controller, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (24, columns))
    command, shown = [sys.executable, "-P", "-m", "dfs", *arguments], b""
    with subprocess.Popen(command, stdout=terminal, stderr=terminal, env=environ) as process:
        os.close(terminal)
        with os.fdopen(controller, "rb", buffering=0) as screen, contextlib.suppress(OSError):  # EIO at the end
            while piece := screen.read(4096):
                shown += piece
    return process.returncode, re.sub("\x1b\\[[0-9;]*m", "", shown.decode()).splitlines()


def too_wide(lines, columns=80):
    """Return the lines that do not fit, except those with a single word or command that cannot."""
    return [it for it in lines if len(it) > columns and not re.fullmatch(r" *(\S+|`[^`]*`\S*)", it)]


def words(text):
    """Return the names, and the other words that have no digits, because figures change between two runs."""
    return {*re.findall(rf"{FILE}|{DIRECTORY}|{HOST}:\d+|(?<!\S)[^\s\d]+(?!\S)", text)}


@pytest.mark.parametrize("command", REPORTS, ids=lambda command: " ".join(command)[:24])
def test_a_report_fits_and_loses_nothing(cluster, command):
    before = cluster.run_cli(*command).stdout.decode()
    _, lines = on_terminal(cluster, *command)
    assert before, lines
    assert not too_wide(lines)
    before = re.sub(r"(?<=\nprotection:).*", "", before)  # a terminal gets other sentences; see test_survival.py
    missing = words(before) - words("\n".join(lines))
    assert not (missing and missing & words(cluster.run_cli(*command).stdout.decode()))


@pytest.mark.parametrize(
    "command", [("up",), ("doctor",), ("explain", FILE), ("fsck", "--locations"), ("cat", f"{FILE}.old")], ids=min
)
def test_messages_and_errors_fit(cluster, command):
    code, lines = on_terminal(cluster, *command)
    assert lines
    assert code != 2, lines
    assert not too_wide(lines)


def test_the_width_is_that_of_the_terminal(cluster):
    _, (_, row) = on_terminal(cluster, "admin", "masters", columns=250)
    assert row.count(HOST) == 2
    assert not too_wide(on_terminal(cluster, "admin", "masters", columns=60)[1], 60)


def test_doctor_shows_failures_then_warnings_then_skipped_checks_then_a_summary(tmp_path):
    unstarted = ClusterUnderTest(tmp_path, settings={"fsync": "no"})
    piped = unstarted.run_cli("doctor", "--offline")
    code, lines = on_terminal(unstarted, "doctor", "--offline", columns=500)
    levels = [line.split()[0] for line in lines[:-2] if not line.startswith(" ")]
    assert set(levels) == {"FAIL", "WARN", "OK"}
    assert levels == sorted(levels, key=["FAIL", "WARN", "OK"].index)
    everything = piped.stdout.decode().splitlines()
    kept = [line for line in everything if not line.startswith("OK") or "does not exist yet" in line]
    assert sorted([*lines[:-3], lines[-1]]) == sorted(kept)
    assert re.fullmatch(r"OK    \w+(, \w+)+", lines[-3])
    assert lines[-2].startswith("not checked with --offline")
    assert code == piped.returncode == 1
    assert not everything[0].startswith("FAIL"), "a pipe gets the findings in the order of the checks"
    assert not [line for line in on_terminal(unstarted, "doctor", "--offline", "-q")[1] if line.startswith("OK")]
    document = json.loads("".join(on_terminal(unstarted, "doctor", "--offline", "--json")[1]))
    assert document == json.loads(unstarted.run_cli("doctor", "--offline", "--json").stdout)


def test_advice_for_the_user_of_an_access_key(cluster, tmp_path):
    key = str(tmp_path / "ada.key")
    made = cluster.run_cli("key", "create", "ada", "--path", "/projects", "--rights", "read,list", "--output", key)
    assert made.returncode == 0, made
    _, lines = on_terminal(cluster, "doctor", "--key-file", key, columns=500)
    assert "ada: accepted by the cluster" in lines[-3]
    assert lines[-2] == "OK    ports"
    refused = cluster.run_cli("snapshot", "restore", "/", "monday", "--key-file", key)
    assert refused.returncode == 1
    assert b"`dfs cp" in refused.stderr
