"""A cluster of real processes that a test can stop, and programs that wait on its mounts."""

import subprocess
from contextlib import contextmanager

from dfs.testing.cluster import ClusterUnderTest
from tests.support.mount.fuse_mounts import cut, require_permission

WRITE = (
    "import os; f = os.open('unsent', os.O_CREAT | 1); os.write(f, b'data'); print(flush=True); input(); os.close(f)"
)


@contextmanager
def running_site(base, monkeypatch):
    require_permission(base / "try")
    monkeypatch.setenv("XDG_STATE_HOME", str(base / "state"))
    with ClusterUnderTest(base, masters=1, chunk_servers=1, settings={"hard_mounts": "yes"}) as cluster:
        try:
            yield Site(cluster, base.resolve())
        finally:
            cut(base.resolve())


class Site:
    def __init__(self, cluster, base):
        self.cluster, self.base = cluster, base

    def dfs(self, *arguments):
        done = self.cluster.run_cli(*map(str, arguments))
        assert done.returncode == 0, done.stderr

    def mount(self, name, options):
        self.dfs("mount", "-o", f"{options},log={self.base / name}.log", self.base / name)
        return self.base / name

    def stop(self):
        for name in self.cluster.names():
            self.cluster.stop(name)


def start(point, *command):
    """Change the directory in the shell: `Popen` would wait for that itself."""
    script = ["sh", "-c", 'cd "$0" && exec "$@"', point, *command]
    return subprocess.Popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def logged(point, text):
    return text in point.with_suffix(".log").read_text()
