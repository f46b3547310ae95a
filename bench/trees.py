"""A tree of many small files in bulk: put -r, get -r and rm -r beside cp -r, three of them synced, and a peer; a sync
that finds nothing to do beside find.

`dfs` is the command within a process that has loaded it; `dfs command` is the whole command, the start of Python
included. The synced copies are synced as a whole, which is cheaper than file by file.
"""

from __future__ import annotations

import importlib
import itertools
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.aims import PEER
from bench.crowd import ONCE, Step, rate, run_crowd
from bench.figures import Key
from bench.rounds import Measure, Site
from bench.targets import Where, clients_of
from dfs.cli.group import cli
from dfs.cli.registry import COMMANDS
from dfs.errors import DfsError
from dfs.testing.cluster import ClusterUnderTest

SIZE = 4096
PER_FOLDER = 100
COPIES = 3
UNIT = "files"
TIMEOUT_S = 600.0
OF_COMMAND = "/tree-of-command"
PUT, GET, REMOVE = ("put -r of 4 KiB files", "get -r of 4 KiB files", "rm -r of 4 KiB files")
SYNC = "sync of unchanged 4 KiB files"


@contextmanager
def trees(site: Site) -> Iterator[list[Measure]]:
    source = site.folder / "tree"
    write_tree(source, site.sizes.tree)
    load_verbs()
    yield list(_Trees(site, source).measures())


def write_tree(root: Path, count: int, size: int = SIZE) -> None:
    """Write so many files of random bytes, a hundred in a directory."""
    for number in range(count):
        if number % PER_FOLDER == 0:
            (root / f"{number // PER_FOLDER:04d}").mkdir(parents=True)
        (root / f"{number // PER_FOLDER:04d}" / f"{number:07d}").write_bytes(os.urandom(size))


def load_verbs() -> None:
    """Import what the command imports late, so that it is not within what is timed."""
    for command in ("put", "get", "sync"):
        importlib.import_module(COMMANDS[command].module)


class _Trees:
    def __init__(self, site: Site, source: Path) -> None:
        self._source = source
        self._count = site.sizes.tree
        self._cluster = site.cluster
        self._clients = clients_of(site.cluster.access, site.network)
        self._folder = site.folder
        self._numbers = itertools.count()
        self._copies = site.folder / "none-yet"  # each measure gets a new one: see `bench.machine.spread`
        self._peer = site.peer

    def measures(self) -> Iterator[Measure]:
        """Yield puts, gets, removals: within a round each finds what the one before has left."""
        trees = {f"/tree{number}": where for number, where in enumerate(self._clients)}
        yield self._measure(PUT, "cp -r", lambda _: self._cp(1, synced=False))
        yield self._measure(PUT, "3x cp -r + sync", lambda _: self._cp(COPIES, synced=True))
        for path, where in trees.items():
            yield self._by_client(PUT, where, path)
        yield self._by_command(PUT)
        yield self._measure(GET, "cp -r", lambda _: self._cp(1, synced=False))
        for path, where in trees.items():
            yield self._by_client(GET, where, path)
        yield self._by_command(GET)
        yield self._measure(SYNC, "find -newer", lambda _: look_at(self._source))
        for path, where in trees.items():
            yield self._by_client(SYNC, where, path)
        yield self._by_command(SYNC)
        if self._peer is not None:
            yield self._measure(PUT, PEER, lambda _: copy_tree(self._source, self._at_peer, synced=True))
            yield self._measure(GET, PEER, lambda _: copy_tree(self._at_peer, self._copies / "back", synced=False))
            yield self._measure(REMOVE, PEER, lambda _: remove(self._at_peer))
        yield Measure(Key(REMOVE, "rm -r"), UNIT, lambda _: self._rate(lambda _: remove(self._copies), is_fresh=False))
        for path, where in trees.items():
            yield self._removal(where, path)

    @property
    def _at_peer(self) -> Path:
        assert self._peer is not None, "there is no peer"
        return self._peer / "tree"

    def _measure(self, workload: str, subject: str, work: Step, namespace: str = "") -> Measure:
        return Measure(Key(workload, subject), UNIT, lambda _: self._rate(work, namespace))

    def _by_client(self, workload: str, where: Where, path: str) -> Measure:
        return self._measure(
            workload, where.subject, lambda _: in_process(self._cluster, *self._words(workload, path)), where.namespace
        )

    def _by_command(self, workload: str) -> Measure:
        return self._measure(
            workload,
            "dfs command",
            lambda _: self._command(*self._words(workload, OF_COMMAND)),
            self._clients[0].namespace,
        )

    def _words(self, workload: str, path: str) -> tuple[str, ...]:
        """Return what a user types to store a tree or to get it back."""
        if workload == PUT:
            return ("put", "-r", str(self._source), path)
        if workload == SYNC:
            return (
                "sync",
                "--quiet",
                str(self._source),
                f"dfs:{path}-synced",
            )  # the first round, to warm up, stores it
        return ("get", "-r", path, str(self._copies / "back"))

    def _rate(self, work: Step, namespace: str = "", *, is_fresh: bool = True) -> float:
        """Do it in a process of its own, with an empty folder for copies or (for rm) with one copy in it."""
        shutil.rmtree(self._copies, ignore_errors=True)
        self._copies = self._folder / f"copies-{next(self._numbers)}"
        self._copies.mkdir()
        if not is_fresh:
            self._cp(1, synced=True)

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            yield work

        return self._count * rate(run_crowd(1, job, ONCE, namespace))

    def _removal(self, where: Where, path: str) -> Measure:
        @contextmanager
        def job(_: int) -> Iterator[Step]:
            with where.opened() as target:
                yield lambda _: target.remove_tree(path)
                if where is self._clients[0]:
                    target.remove_tree(OF_COMMAND)
                target.drain()

        def run(_: int) -> float:
            return self._count * rate(run_crowd(1, job, ONCE, where.namespace))

        return Measure(Key(REMOVE, where.subject), UNIT, run)

    def _cp(self, copies: int, *, synced: bool) -> None:
        for number in range(copies):
            copy_tree(self._source, self._copies / f"copy-{number}", synced=synced)

    def _command(self, *arguments: str) -> None:
        done = self._cluster.run_cli(*arguments, timeout_s=TIMEOUT_S)
        if done.returncode != 0:
            raise DfsError(f"dfs {' '.join(arguments)}: {done.stderr.decode(errors='replace')}")


def in_process(cluster: ClusterUnderTest, *arguments: str) -> None:
    """Run a command in this (forked) process, as `dfs` runs it after its start."""
    os.environ["DFS_CONFIG"] = str(cluster.config_path)
    os.environ["DFS_SETTINGS"] = str(cluster.folder / "metadata.json")
    silence = os.open(os.devnull, os.O_WRONLY)
    os.dup2(silence, 1)
    try:
        cli.main(list(arguments), prog_name="dfs")
    except SystemExit as end:
        if end.code:
            raise DfsError(f"dfs {' '.join(arguments)} ended with {end.code}") from None


def copy_tree(source: Path, target: Path, *, synced: bool) -> None:
    subprocess.run(["cp", "-r", "--reflink=never", str(source), str(target)], check=True)
    if synced:
        subprocess.run(["sync", "-f", str(target)], check=True)


def look_at(path: Path) -> None:
    """Let `find` look at the time of each file."""
    subprocess.run(["find", str(path), "-newer", str(path)], check=True, stdout=subprocess.DEVNULL)


def remove(path: Path) -> None:
    subprocess.run(["rm", "-r", str(path)], check=True)
