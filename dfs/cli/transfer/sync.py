"""The verb `sync`: make a remote directory like a local one, or the other way round."""

from __future__ import annotations

import abc
import hashlib
import os
import re
import shutil
import socket
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final

import click

from dfs import paths as path_rules
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_NOT_FOUND, LocalError
from dfs.cli.group import json_option, pass_cli, verb
from dfs.cli.operands import SyncPath
from dfs.cli.transfer.cluster_directories import check_fetched, without_cluster
from dfs.cli.transfer.filters import PatternVerb, pattern_options
from dfs.cli.transfer.runner import Run, run_transfer
from dfs.cli.transfer.walk import local_child, make_root
from dfs.client.attributes import attributes_of, set_local
from dfs.client.local_files import settle
from dfs.client.packs import PACKED_FILE_SIZE_MAX, PackEvents, PackItem
from dfs.client.unpacking import UnpackEvents, UnpackItem, is_packable
from dfs.errors import DfsError, NotADirectory, NotFound
from dfs.net.messages import LocateManyReply
from dfs.net.parts import FileStatus, Kind
from dfs.sync.large_files import fetch_large, local_checksum, store_large, time_ms
from dfs.sync.local_tree import LocalTree
from dfs.sync.plan import (
    DIRECTORY,
    NOTHING,
    OTHER,
    TIME_MS_MIN,
    Act,
    Entry,
    Listing,
    Step,
    Type,
    Wanted,
    is_part,
    plan_tree,
)
from dfs.sync.remote_tree import RemoteTree

FEW: Final = 100  # files that are fetched one by one; of more the places are asked for all at once
PARTS_KEPT_S: Final = 86_400.0  # that parts of a large file wait for somebody to go on
RSYNC_FLAGS: Final = ("-a", "--archive", "-r", "-l", "-p", "-t", "-z", "-P", "--progress")  # typed by habit
_REMOTE: Final = re.compile("dfs:|(hdfs|viewfs|webhdfs)://")


@verb("sync", cls=PatternVerb)
@click.argument("paths", nargs=-1, required=True, type=SyncPath(), metavar="SOURCE TARGET")
@click.option(
    "--delete", "deletes", is_flag=True, help="Remove what SOURCE does not have; in the cluster: to the trash."
)
@click.option("-n", "--dry-run", "is_dry", is_flag=True, help="Only say what would be done.")
@click.option("-c", "--checksum", "by_content", is_flag=True, help="Compare contents, not times.")
@pattern_options
@click.option("--force", "is_sure", is_flag=True, help="With --delete: also if nothing would be left.")
@click.option("-v", "--verbose", "is_told", is_flag=True, help="Say what is done with each file.")
@click.option("-q", "--quiet", is_flag=True, help="Say only what fails.")
@click.option(*RSYNC_FLAGS, "always_so", is_flag=True, expose_value=False, hidden=True)
@json_option
@pass_cli
def sync_verb(
    cli: Cli, /, paths: tuple[str, ...], is_dry: bool, is_told: bool, quiet: bool, as_json: bool, **wanted: Any
) -> None:
    """Make the directory TARGET like the directory SOURCE; only what changed is sent.

    The one in the cluster is written dfs:/PATH. A file is unchanged when its size and modification time are. After an
    interruption the same command goes on where it stopped, also inside a large file.
    """
    here, there, is_storing = sides(paths)
    local, remote = Path(here), cli.resolve(there)
    parts_since_ms = int((time.time() - PARTS_KEPT_S) * 1000)
    todo = Wanted(**wanted, is_final=not is_storing, parts_since_ms=parts_since_ms)
    with (
        only_one(f"{cli.find_config()} {remote} {os.path.realpath(local)}"),
        run_transfer(cli, None, in_parallel=True) as run,
    ):
        if is_storing:
            todo = todo._replace(rules=without_cluster(run, local, remote, todo.rules))
        else:
            check_fetched(cli, remote, local, todo.rules)
        direction = Storing if is_storing else Fetching
        sync = direction(run, local, remote, todo, is_dry=is_dry, is_told=(is_told or is_dry) and not as_json)
        sync.start()
    done = ("would store", "stored") if is_storing else ("would fetch", "fetched")
    run.summary(done[not is_dry], as_json, not quiet, tells_removed=True, is_dry=is_dry)
    run.failures.finish()


def sides(typed: tuple[str, ...]) -> tuple[str, str, bool]:
    """Return the local path, the remote path, and whether the local one is the source; refuse what is not clear."""
    if len(typed) != 2 or "" in typed:
        raise click.UsageError("give two directories: `dfs sync photos dfs:/photos`")
    source, target = typed
    is_remote = [_REMOTE.match(path) is not None for path in typed]
    if all(is_remote):
        raise click.UsageError("both are in the cluster; `dfs cp -r` copies there, and no byte moves")
    if not any(is_remote):
        ways = f"`dfs sync {source} dfs:{target}` stores, `dfs sync dfs:{source} {target}` fetches"
        raise click.UsageError(f"which of them is in the cluster? {ways}")
    here, there = (target, source) if is_remote[0] else (source, target)
    if there.startswith("dfs:") and not there.startswith("dfs:/"):
        there = there.removeprefix("dfs:") or "."  # from the remote current directory
    return here, there, is_remote[1]


@contextmanager
def only_one(what: str) -> Iterator[None]:
    """Refuse to run while another process of this machine does the same; one that was killed leaves nothing."""
    name = hashlib.sha256(f"{os.getuid()} {what}".encode(errors="surrogateescape")).hexdigest()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as lock:
        try:
            lock.bind(f"\0dfs-sync-{name}")
        except OSError:
            raise LocalError("another `dfs sync` of these two directories is running; nothing was done") from None
        yield


def remote_entry(status: FileStatus) -> Entry:
    """Return what a listing of the cluster tells of a name.

    A file whose time is that of its making, and whose version is its first one, was stored without a time of its own.
    """
    if status.kind is Kind.DIRECTORY:
        return DIRECTORY
    if status.link:
        return Entry(Type.LINK, link=os.fsdecode(status.link))
    if status.mode and not stat.S_ISREG(status.mode):
        return OTHER
    is_untouched = status.mode and status.mtime_us == status.ctime_us and status.version == status.inode
    return Entry(Type.FILE, status.size, status.mtime_ms or TIME_MS_MIN, is_dated=not is_untouched)


class Direction(abc.ABC):
    """One run in one direction: small files go in bulk as the plan comes to them, all else is done by the workers."""

    def __init__(self, run: Run, local: Path, remote: str, wanted: Wanted, *, is_dry: bool, is_told: bool) -> None:
        self.run = run
        self.client = run.cli.client
        self.local = local
        self.remote = remote
        self.wanted = wanted
        self.is_dry = is_dry
        self.is_told = is_told
        self.list_local = LocalTree(local)
        self.list_ahead = RemoteTree(partial(self.client.list_directories, remote), self.list_remote)

    @abc.abstractmethod
    def start(self) -> None:
        """Carry out the whole plan."""

    @abc.abstractmethod
    def send(self, path: str, size: int) -> None:
        """Send one file by itself."""

    @abc.abstractmethod
    def make(self, step: Step) -> None:
        """Make a directory of the target."""

    @abc.abstractmethod
    def link(self, step: Step) -> None:
        """Make a symbolic link, or let it name something else."""

    @abc.abstractmethod
    def remove(self, path: str, old: Entry) -> None:
        """Remove something from the target."""

    @abc.abstractmethod
    def set_time(self, path: str, time_ms: int) -> None:
        """Give a file of the target the time of its source."""

    def has_source(self, path: str) -> bool:  # noqa: ARG002 - it is so in one direction
        """Whether the source knows a name that its listing does not have: disks may tell no `A` from an `a`."""
        return False

    def there(self, path: str) -> str:
        """Return the remote path of a relative one."""
        return path_rules.join(self.remote, path) if path else self.remote

    def list_remote(self, path: str) -> Listing:
        return {entry.path: remote_entry(entry) for entry in self.client.list(self.there(path))}

    def planned(self, list_source: Callable[[str], Listing], list_target: Callable[[str], Listing]) -> Iterator[Step]:
        """Yield the small files to send; all other steps are carried out on the way."""

        def listed(listing: Callable[[str], Listing], path: str) -> Listing | None:
            try:
                return listing(path)
            except (OSError, DfsError) as error:
                if listing is list_target and isinstance(error, FileNotFoundError):
                    return NOTHING
                if not path:
                    raise
                self.run.failed(path, error)
                return None

        closed = "/"  # what is below a directory that could not be made: a link out of the tree may stand there
        for step in plan_tree(partial(listed, list_source), partial(listed, list_target), self.wanted):
            if step.path.startswith(closed):
                continue
            self.tell(step)
            if step.act is Act.COMPARE:
                self.run.do(step.path, partial(self.compare, step))
            elif self.is_dry:
                continue
            elif not self.prepare(step):
                closed = f"{step.path}/"
            elif step.act in (Act.ADD, Act.REPLACE):
                if step.entry.type is Type.LINK:
                    self.run.do(step.path, partial(self.link, step))
                elif step.entry.size > self.wanted.part_size:
                    self.by_itself(step.path, step.entry.size)
                else:
                    yield step

    def tell(self, step: Step) -> None:
        """Print a step where that is wanted; count what is not sent, and in a dry run what would be."""
        tally, is_file = self.run.tally, step.act in (Act.ADD, Act.REPLACE)
        if step.act is Act.SKIP:
            tally.add(skipped=1)
            if self.is_told:
                self.run.skip(f"{step.path}: pipes, sockets and devices are not sent")
        elif step.act is Act.CLASH:
            text = "of another kind on the other side; --delete replaces it"
            self.run.failed(step.path, LocalError(f"{step.path!r} is {text}"))
        elif is_file or step.act in (Act.MAKE, Act.REMOVE):
            if self.is_told:
                is_directory = Type.DIRECTORY in (step.entry.type, step.old.type if step.old else None)
                output.line(f"{step.act.value:7}  {output.display(step.path)}{'/' * is_directory}")
            if self.is_dry:
                tally.add(files=is_file, size=step.entry.size, removed=step.old is not None)

    def prepare(self, step: Step) -> bool:
        """Make room for a step, and carry out one that sends nothing; return whether that went well."""
        old = step.old
        if step.act in (Act.REMOVE, Act.FORGET) and old is not None and not self.wanted.is_final:
            self.run.do(step.path, partial(self.remove_counted, step))
            return True
        with self.run.failures.catch():
            if old is not None:
                self.remove_counted(step)
            if step.act is Act.MAKE:
                self.make(step)
            return True
        return False

    def remove_counted(self, step: Step) -> None:
        assert step.old is not None, "there is something to remove"
        if step.act is Act.REMOVE and self.has_source(step.path):
            self.run.tally.add(skipped=1)
            self.run.skip(f"{step.path}: it stays, since the source's disk takes another name for this one")
            return
        self.remove(step.path, step.old)
        self.run.tally.add(removed=step.act is not Act.FORGET)

    def by_itself(self, path: str, size: int) -> None:
        self.run.do(path, partial(self.send, path, size))

    def compare(self, step: Step) -> None:
        """Send a file of the same size when its content is another one."""
        if local_checksum(self.local / step.path) != self.client.checksum(self.there(step.path)).value:
            self.tell(step._replace(act=Act.REPLACE))
            if not self.is_dry:
                self.send(step.path, step.entry.size)
        elif not step.has_time and not self.is_dry:
            self.set_time(step.path, step.entry.time_ms)


class Storing(Direction):
    """From here into the cluster."""

    def start(self) -> None:
        if not self.local.is_dir():
            raise LocalError(f"the local source {str(self.local)!r} is no directory", EXIT_NOT_FOUND)
        if not self.is_dry:
            make_root(self.client, self.remote, parents=True)
        events = PackEvents(self._stored, self._failed, lambda item: self.by_itself(self._relative(item), 0))
        self.client.put_many(self._small_files(), events, overwrite=True, parents=True, keeps_time=True)

    def _small_files(self) -> Iterator[PackItem]:
        for step in self.planned(self.list_local, self.list_ahead):
            if step.entry.size > PACKED_FILE_SIZE_MAX or step.entry.time_ms == TIME_MS_MIN:
                self.by_itself(step.path, step.entry.size)
            else:
                yield PackItem(self.local / step.path, self.there(step.path))

    def _relative(self, item: PackItem) -> str:
        return item.path.removeprefix(self.remote).lstrip("/")

    def _stored(self, _item: PackItem, size: int) -> None:
        self.run.tally.add(files=1, size=size)
        self.run.advance(size)

    def _failed(self, item: PackItem, error: DfsError) -> None:
        self.run.failed(str(item.source), error)

    def send(self, path: str, size: int) -> None:  # noqa: ARG002 - the file itself knows it better
        source, target = self.local / path, self.there(path)
        facts = source.stat()
        entry = Entry(Type.FILE, facts.st_size, time_ms(facts))
        if entry.size > self.wanted.part_size:
            store_large(self.client, source, target, entry, self.run.advance, self.wanted.part_size)
        else:
            self.client.put(
                source,
                target,
                overwrite=True,
                parents=True,
                mtime_ms=entry.time_ms,
                attributes=attributes_of(facts),
                progress=self.run.advance,
            )
        self.run.tally.add(files=1, size=entry.size)

    def link(self, step: Step) -> None:
        if step.act is Act.REPLACE:
            self.client.delete(self.there(step.path))  # into the trash: a file may have come to its place meanwhile
        link = self.there(step.path)
        try:
            self.client.symlink(step.entry.link, link)
        except NotFound:  # its directory comes about with the files in it, which are on their way
            self.client.make_directory(path_rules.parent(link), parents=True)
            self.client.symlink(step.entry.link, link)
        self.run.tally.add(files=1)

    def make(self, step: Step) -> None:
        if step.is_empty:  # others come about with their files
            self.client.make_directory(self.there(step.path), parents=True)

    def has_source(self, path: str) -> bool:
        return os.path.lexists(self.local / path)

    def remove(self, path: str, old: Entry) -> None:
        self.client.delete(
            self.there(path), recursive=old.type is Type.DIRECTORY, skip_trash=is_part(path_rules.basename(path))
        )

    def set_time(self, path: str, time_ms: int) -> None:
        self.client.touch(self.there(path), mtime_ms=time_ms, no_create=True)


class Fetching(Direction):
    """From the cluster to here."""

    def start(self) -> None:
        if self.client.stat(self.remote).kind is not Kind.DIRECTORY:
            raise NotADirectory(f"the source {self.remote!r} is a file; `dfs get -f` fetches it")
        if not self.is_dry:
            self.local.mkdir(parents=True, exist_ok=True)
        small = self.planned(self.list_ahead, self.list_local)
        first = list(islice(small, FEW))
        if len(first) < FEW:
            for step in first:
                self.by_itself(step.path, step.entry.size)
            return
        events = UnpackEvents(self._fetched, self._failed, lambda item: self.by_itself(item.file.path, item.file.size))
        self.client.get_many(self._pages(chain(first, small)), events, overwrite=True)

    def _pages(self, steps: Iterator[Step]) -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
        """Find the steps in the pages that tell the places of all files; both have the same order."""
        step = next(steps, None)
        for page in self.client.locate_many(self.remote):
            items = []
            for file in page.files:
                while step is not None and step.path.split("/") < file.path.split("/"):
                    self.by_itself(step.path, step.entry.size)  # it has gone, or come back
                    step = next(steps, None)
                if step is None:
                    break
                if step.path == file.path:
                    if is_packable(file):
                        with self.run.failures.catch():  # a name that this machine cannot write
                            items.append(UnpackItem(file, self.there(file.path), self._here(file.path)))
                    else:
                        self.by_itself(step.path, step.entry.size)
                    step = next(steps, None)
            yield page, items
            if step is None:
                return
        for left in chain(() if step is None else (step,), steps):
            self.by_itself(left.path, left.entry.size)

    def _here(self, path: str) -> Path:
        directory, _, name = path.rpartition("/")
        return local_child(self.local / directory, name)

    def _fetched(self, item: UnpackItem) -> None:
        try:
            set_local(item.target, item.file)
        except OSError as error:  # somebody removed it, or that file system keeps no modes
            self.run.failed(item.path, error)
        self.run.tally.add(files=1, size=item.file.size)
        self.run.advance(item.file.size)

    def _failed(self, item: UnpackItem, error: DfsError) -> None:
        self.run.failed(item.path, error)

    def send(self, path: str, size: int) -> None:
        source, target = self.there(path), self._here(path)
        if size > self.wanted.part_size:
            status = self.client.stat(source)
            entry = Entry(Type.FILE, status.size, status.mtime_ms or TIME_MS_MIN)
            fetch_large(self.client, source, target, entry, self.run.advance)
        else:
            status = self.client.get(source, target, overwrite=True, progress=self.run.advance)
            settle(target)
            set_local(target, status)
        self.run.tally.add(files=1, size=size)

    def link(self, step: Step) -> None:
        target = self._here(step.path)
        if step.act is Act.REPLACE and target.is_symlink():  # else a file has come to its place, and stays
            target.unlink()
        target.symlink_to(step.entry.link)
        self.run.tally.add(files=1)

    def make(self, step: Step) -> None:
        self._here(step.path).mkdir(exist_ok=True)

    def remove(self, path: str, old: Entry) -> None:
        if old.type is Type.DIRECTORY:
            shutil.rmtree(self.local / path)
        else:
            (self.local / path).unlink()

    def set_time(self, path: str, time_ms: int) -> None:
        os.utime(self.local / path, ns=(time_ms * 1_000_000,) * 2)
