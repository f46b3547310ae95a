"""A forked `python -m dfs` looks like a real one, from inside and from outside."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.testing.cluster import ClusterUnderTest
from tests.support.forking import ForkServer, real_starts

pytestmark = pytest.mark.long

DFS = [sys.executable, "-P", "-m", "dfs"]
PROBE = """
import atexit, json, os, resource, signal, sys
print(json.dumps({
    "is_forked": "rich.table" in sys.modules,
    "arguments": [sys.argv, sys.orig_argv, open("/proc/self/cmdline", "rb").read().rstrip(b"\\0").hex()],
    "environment": [dict(os.environ), b"WORD=word\\0" in open("/proc/self/environ", "rb").read()],
    "process": [os.getppid(), os.getsid(0) == os.getpid(), os.getcwd(), os.umask(0), os.listdir("/proc/self/fd")],
    "limit": resource.getrlimit(resource.RLIMIT_NOFILE),
    "signals": [str(signal.getsignal(it)) for it in (signal.SIGCHLD, signal.SIGPIPE, signal.SIGTERM)],
    "streams": [(it.name, it.encoding, it.errors, it.seekable()) for it in (sys.stdin, sys.stdout, sys.stderr)],
    "input": sys.stdin.read(),
}), flush=True)
atexit.register(sys.stderr.write, "the end")
exec(sys.argv[1])
"""


@pytest.fixture(scope="module")
def probe(tmp_path_factory):
    """Return a function that runs a package named dfs, which describes its process and executes its argument."""
    tree = tmp_path_factory.mktemp("tree")
    (tree / "dfs").mkdir()
    (tree / "dfs/__init__.py").touch()
    (tree / "dfs/__main__.py").write_text(PROBE)
    environment = {"PYTHONPATH": str(tree), "LANG": "C.UTF-8"}

    def run(end="", variables=(), **options):
        options["env"] = {**environment, "WORD": "word", **dict(variables)}
        done = subprocess.run([*DFS, end, b"\xff a"], input=b"a\r\n", capture_output=True, check=False, **options)
        return json.loads(done.stdout) | {"code": done.returncode, "errors": done.stderr.splitlines()[-2:]}

    with ForkServer({**environment, "ONLY_IN_THE_SERVER": "1"}):
        assert run()["is_forked"]
        yield run


@pytest.mark.parametrize("end", ["", "sys.exit(3)", "sys.exit('text')", "1 / 0", "os.kill(os.getpid(), 9)"])
@pytest.mark.parametrize("options", [{}, {"cwd": "..", "start_new_session": True}], ids=["inherited", "given"])
def test_fork_matches_a_real_start(probe, end, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.umask(0o027)
    forked = probe(end, **options)
    with real_starts():
        real = probe(end, **options)
    assert (forked.pop("is_forked"), real.pop("is_forked")) == (True, False)
    assert forked == real


@pytest.mark.parametrize("options", [{"variables": {"LC_ALL": "C"}}, {"umask": 0}, {"process_group": 0}], ids=str)
def test_what_a_fork_cannot_imitate_gets_a_real_start(probe, options):
    assert not probe(**options)["is_forked"]


def test_daemons_of_a_test_cluster_are_forked_and_reaped(tmp_path):
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}) as cluster:
        process = Path("/proc", str(cluster.local.pids()["c1"]))
        assert (process / "cmdline").read_bytes().endswith(bytes(100)), "a fork has the server's reserved room"
        cluster.kill("c1", signal.SIGTERM)
        assert not process.exists()
