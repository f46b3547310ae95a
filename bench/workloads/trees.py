"""Bulk operations on a tree of small files: put -r, get -r, rm -r and a no-op sync, against local tools and a peer.

The subject `dfs` runs the command in a process that has already imported it; `dfs command` includes Python's start-up.
The synced baselines call syncfs once per copy, which is cheaper than an fsync per file.
"""

import importlib
import itertools
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.harness.aims import PEER
from bench.harness.clients import ONCE, Step, rate, run_clients
from bench.harness.figures import Key
from bench.harness.rounds import Measure, Site
from bench.harness.targets import Endpoint, clients_of
from dfs.cli.group import cli
from dfs.cli.registry import COMMANDS
from dfs.errors import DfsError, NotFound
from dfs.testing.cluster import ClusterUnderTest

SIZE = 4096
PER_DIRECTORY = 100
COPIES = 3
UNIT = "files"
TIMEOUT_S = 600.0
OF_COMMAND = "/tree-of-command"
PUT, GET, REMOVE = ("put -r of 4 KiB files", "get -r of 4 KiB files", "rm -r of 4 KiB files")
SYNC = "sync of unchanged 4 KiB files"


@contextmanager
def trees(site: Site) -> Iterator[list[Measure]]:
    source = site.directory / "tree"
    write_tree(source, site.sizes.tree)
    import_commands()
    yield list(_Trees(site, source).measures())


def write_tree(root: Path, count: int, size: int = SIZE) -> None:
    """Write `count` files of random bytes, 100 per directory."""
    for number in range(count):
        if number % PER_DIRECTORY == 0:
            (root / f"{number // PER_DIRECTORY:04d}").mkdir(parents=True)
        (root / f"{number // PER_DIRECTORY:04d}" / f"{number:07d}").write_bytes(os.urandom(size))


def import_commands() -> None:
    """Import the lazily loaded command modules, so that the imports are not timed."""
    for command in ("put", "get", "sync"):
        importlib.import_module(COMMANDS[command].module)


class _Trees:
    def __init__(self, site: Site, source: Path) -> None:
        self._source = source
        self._count = site.sizes.tree
        self._cluster = site.cluster
        self._clients = clients_of(site.cluster.access, site.network)
        self._directory = site.directory
        self._numbers = itertools.count()
        self._copies = site.directory / "none-yet"  # replaced for each measurement; see `bench.harness.machine.spread`
        self._peer = site.peer

    def measures(self) -> Iterator[Measure]:
        """Yield puts, gets and removals. The order matters: each uses the tree that the previous one left."""
        trees = {f"/tree{number}": endpoint for number, endpoint in enumerate(self._clients)}
        yield self._measure(PUT, "cp -r", lambda _: self._cp(1, synced=False))
        yield self._measure(PUT, "3x cp -r + sync", lambda _: self._cp(COPIES, synced=True))
        for path, endpoint in trees.items():
            yield self._by_client(PUT, endpoint, path)
        yield self._by_command(PUT)
        yield self._measure(GET, "cp -r", lambda _: self._cp(1, synced=False))
        for path, endpoint in trees.items():
            yield self._by_client(GET, endpoint, path)
        yield self._by_command(GET)
        yield self._measure(SYNC, "find -newer", lambda _: find_newer(self._source))
        for path, endpoint in trees.items():
            yield self._by_client(SYNC, endpoint, path)
        yield self._by_command(SYNC)
        if self._peer is not None:
            yield self._measure(PUT, PEER, lambda _: copy_tree(self._source, self._at_peer, synced=True))
            yield self._measure(GET, PEER, lambda _: copy_tree(self._at_peer, self._copies / "back", synced=False))
            yield self._measure(REMOVE, PEER, lambda _: remove(self._at_peer))
        yield Measure(Key(REMOVE, "rm -r"), UNIT, lambda _: self._rate(lambda _: remove(self._copies), is_fresh=False))
        for path, endpoint in trees.items():
            yield self._removal(endpoint, path)

    @property
    def _at_peer(self) -> Path:
        assert self._peer is not None, "there is no peer"
        return self._peer / "tree"

    def _measure(self, workload: str, subject: str, work: Step, namespace: str = "") -> Measure:
        return Measure(Key(workload, subject), UNIT, lambda _: self._rate(work, namespace))

    def _by_client(self, workload: str, endpoint: Endpoint, path: str) -> Measure:
        return self._measure(
            workload,
            endpoint.subject,
            lambda _: in_process(self._cluster, *self._arguments(workload, path)),
            endpoint.namespace,
        )

    def _by_command(self, workload: str) -> Measure:
        return self._measure(
            workload,
            "dfs command",
            lambda _: self._command(*self._arguments(workload, OF_COMMAND)),
            self._clients[0].namespace,
        )

    def _arguments(self, workload: str, path: str) -> tuple[str, ...]:
        """Return the command-line arguments of a workload."""
        if workload == PUT:
            return ("put", "-r", str(self._source), path)
        if workload == SYNC:  # the warm-up round uploads the tree
            return ("sync", "--quiet", str(self._source), f"dfs:{path}-synced")
        return ("get", "-r", path, str(self._copies / "back"))

    def _rate(self, work: Step, namespace: str = "", *, is_fresh: bool = True) -> float:
        """Time `work` in a child process. The directory for copies is empty if `is_fresh`, else it holds one copy."""
        shutil.rmtree(self._copies, ignore_errors=True)
        self._copies = self._directory / f"copies-{next(self._numbers)}"
        self._copies.mkdir()
        if not is_fresh:
            self._cp(1, synced=True)

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            yield work

        return self._count * rate(run_clients(1, job, ONCE, namespace))

    def _removal(self, endpoint: Endpoint, path: str) -> Measure:
        @contextmanager
        def job(_: int) -> Iterator[Step]:
            with endpoint.opened() as target:
                yield lambda _: target.remove_tree(path)
                if endpoint is self._clients[0]:
                    with suppress(NotFound):  # the plan may exclude the measurement that creates it
                        target.remove_tree(OF_COMMAND)
                target.drain()

        def run(_: int) -> float:
            return self._count * rate(run_clients(1, job, ONCE, endpoint.namespace))

        return Measure(Key(REMOVE, endpoint.subject), UNIT, run)

    def _cp(self, copies: int, *, synced: bool) -> None:
        for number in range(copies):
            copy_tree(self._source, self._copies / f"copy-{number}", synced=synced)

    def _command(self, *arguments: str) -> None:
        done = self._cluster.run_cli(*arguments, timeout_s=TIMEOUT_S)
        if done.returncode != 0:
            raise DfsError(f"dfs {' '.join(arguments)}: {done.stderr.decode(errors='replace')}")


def in_process(cluster: ClusterUnderTest, *arguments: str) -> None:
    """Run a `dfs` command in this forked process, without the interpreter's start-up."""
    os.environ["DFS_CONFIG"] = str(cluster.config_path)
    os.environ["DFS_SETTINGS"] = str(cluster.folder / "metadata.json")
    silence = os.open(os.devnull, os.O_WRONLY)
    os.dup2(silence, 1)
    try:
        cli.main(list(arguments), prog_name="dfs")
    except SystemExit as end:
        if end.code:
            raise DfsError(f"dfs {' '.join(arguments)} exited with status {end.code}") from None


def copy_tree(source: Path, target: Path, *, synced: bool) -> None:
    subprocess.run(["cp", "-r", "--reflink=never", str(source), str(target)], check=True)
    if synced:
        subprocess.run(["sync", "-f", str(target)], check=True)


def find_newer(path: Path) -> None:
    """Stat every file with `find -newer`."""
    subprocess.run(["find", str(path), "-newer", str(path)], check=True, stdout=subprocess.DEVNULL)


def remove(path: Path) -> None:
    subprocess.run(["rm", "-r", str(path)], check=True)
