"""One client of a swarm run: its interfaces, its history, and its model of the files that it owns.

Only its owner changes a file or a name, one operation at a time, so the order of the versions is known. The owner
switches between interfaces, and everyone reads and lists through any of them at any time.
"""

import contextlib
import itertools
import math
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, BinaryIO, NamedTuple

from botocore.credentials import Credentials

from dfs.errors import DeadlineExceeded, DfsError
from dfs.net.stamps import LockMode
from dfs.testing.cluster import wait_until
from tests.differential.mount_worker import data, digest
from tests.support.swarm.configuration import CROWD, ROOT, Configuration, home_of
from tests.support.swarm.history import ABSENT, Error, Operation, encode
from tests.support.swarm.interfaces import S3, Failure, Interface, Library, Mounted, as_failure, read_all

WAIT_S = 40.0  # for a change to reach a mount; less than the minute for which the kernel caches it
NAMES = ("a", "b c", "d+é", "f")  # of the files in a home directory
SIZES = (20, 20, 3000, 3000, 9000, 70_000, 300_000)  # upper bounds: inline, pages, blocks, several chunks
STICKINESS = 0.6  # the probability of using the same interface, or the same path, as in the previous step


class Skip(Exception):
    """Ends a step that is impossible now, or whose operation has failed."""


@dataclass(eq=False)
class File:
    id: int
    content: bytes = b""
    dirty_on: Mounted | None = None  # the mount that may not have committed it yet


@dataclass(eq=False)
class Descriptor:
    mount: Mounted
    fd: int
    file: File
    is_current: bool = True  # no other client has changed the file since the descriptor showed its content


class Expiring(NamedTuple):
    file: File
    expires_s: float  # infinite if no rule matches it


@dataclass
class KeptVersion:
    """A file version. Its path and ID identify it."""

    path: str
    id: str
    content: bytes = field(compare=False, repr=False)
    mode: LockMode = field(compare=False)
    until_s: float = field(default=math.inf, compare=False)  # wall time
    is_held: bool = field(default=False, compare=False)

    def is_locked(self, *, bypass: bool = False) -> bool:
        is_binding = self.mode > (LockMode.GOVERNANCE if bypass else LockMode.NONE)
        return self.is_held or (is_binding and time.time() < self.until_s)


@dataclass
class Model:
    """What an actor owns. After an operation with an unknown outcome, its paths and files leave the model."""

    names: dict[str, File] = field(default_factory=dict)
    descriptors: list[Descriptor] = field(default_factory=list)
    trash: dict[str, File] = field(default_factory=dict)
    snapshots: dict[str, dict[str, File]] = field(default_factory=dict)  # by name, then by path
    unseen: set[tuple[str, str]] = field(default_factory=set)  # (mount, path): another client has changed the name
    publisher: tuple[str, Credentials] | None = None  # the access key that has set the policy of the home
    expiring: dict[str, Expiring] = field(default_factory=dict)
    earliest_expiry: dict[tuple[str, int], float] = field(default_factory=dict)  # wall time, by path and size
    versions: list[KeptVersion] = field(default_factory=list)

    def paths_of(self, file: File) -> list[str]:
        return [path for path, other in self.names.items() if other is file]


class Actor:
    """`admin` has the cluster secret. It is the reference for what the cluster holds, and manages snapshots."""

    def __init__(
        self,
        number: int,
        configuration: Configuration,
        interfaces: Sequence[Interface],
        admin: Library,
        history: BinaryIO,
    ) -> None:
        self.number, self.configuration, self.interfaces, self.admin = number, configuration, interfaces, admin
        self.rng = random.Random(f"swarm {configuration.seed} actor {number} steps")
        self.numbers = itertools.count((number + 2) * 1_000_000)  # file IDs, seeds of data and unique names
        self.home, self.model = home_of(number), Model()
        self.paths = [f"{self.home}/{name}" for name in NAMES]
        self.crowd_paths = [f"{CROWD}/{self.rng.randrange(300):03}-{number}-{count}" for count in range(2)]
        self.trashed: set[str] = set()  # every path that it has ever tried to delete
        self.seen: list[str] = []  # paths of all actors, from listings
        self.interleave: Callable[[], None] = lambda: None  # performs another step in the middle of a listing
        self.bursting: Mounted | None = None  # the only interface of the steps of a burst
        self._history, self._previous = history, dict[str, object]()
        self._sizes = self.rng.sample(SIZES, 3)

    # --- choices

    def pick[T](self, choices: Sequence[T], sticky_as: str = "") -> T:
        if not choices:
            raise Skip
        previous: Any = self._previous.get(sticky_as)
        if not sticky_as or previous not in choices or self.rng.random() > STICKINESS:
            previous = self._previous[sticky_as] = self.rng.choice(choices)
        return previous

    def interface(self, call: str, rights: str) -> tuple[Any, str]:
        """Pick an interface and a style for a call. Now and then, the interface lacks the rights."""
        if self.bursting is not None:
            return self.bursting, self.bursting.styles(call)[0]
        able = [one for one in self.interfaces if one.styles(call)]
        if self.rng.random() > 0.05:
            able = [one for one in able if one.rights >= set(rights.split())]
        chosen = self.pick(able, "interface")
        return chosen, self.rng.choice(chosen.styles(call))

    @property
    def s3(self) -> S3:
        return next(one for one in self.interfaces if isinstance(one, S3))

    def writing_s3(self) -> S3:
        return self.pick([self.s3] if self.s3.rights >= {"list", "write"} else [])

    def existing_path(self) -> str:
        """Pick a path of the home directory. Files that are open are the most interesting ones to change."""
        paths = [path for path in self.paths if path in self.model.names]
        held = [path for one in self.model.descriptors for path in paths if self.model.names[path] is one.file]
        return self.pick([*paths, *held, *held], "path")

    def free_path(self) -> str:
        return self.pick([path for path in self.paths if path not in self.model.names])

    def size(self) -> int:
        return self.rng.randint(1, self.rng.choice(self._sizes))

    def data(self) -> bytes:
        return data(self.size(), next(self.numbers))

    def new_file(self) -> File:
        return File(next(self.numbers))

    # --- operations

    @contextlib.contextmanager
    def record(
        self, name: str, via: Interface, style: str, path: str, rights: str = "", **fields: Any
    ) -> Iterator[Operation]:
        """Record the block as one operation. If it fails, raise `Skip`."""
        is_permitted = via.rights >= set(rights.split())
        operation = Operation(name=name, via=via.name, style=style, path=path, is_permitted=is_permitted, **fields)
        operation.actor, operation.error, operation.begun_s = self.number, Error.PENDING, time.monotonic()
        self._history.write(encode(operation))
        try:
            yield operation
            operation.error = Error.NONE
        except (Failure, DfsError, OSError) as error:
            failure = as_failure(error)
            operation.error, operation.message = failure.error, str(failure)
            operation.had_no_effect = failure.had_no_effect
        operation.ended_s = time.monotonic()
        self._history.write(encode(operation))
        if operation.error:
            raise Skip(operation)

    @contextlib.contextmanager
    def change(
        self,
        name: str,
        via: Interface,
        style: str,
        path: str,
        rights: str,
        *,
        names: dict[str, File | None] | None = None,
        contents: Sequence[tuple[File, bytes]] = (),
        is_committed: bool = True,
        **fields: Any,
    ) -> Iterator[None]:
        """Record the block as an operation with these effects, and apply them to the model if it succeeds."""
        names, files = names or {}, [file for file, _ in contents]
        fields["names"] = {path: file.id if file else ABSENT for path, file in names.items()}
        fields["contents"] = [(file.id, content) for file, content in contents]
        fields["commits"] = tuple(file.id for file in files if is_committed)
        try:
            with self.record(name, via, style, path, rights, **fields):
                yield
        except Skip as skip:
            if not skip.args[0].had_no_effect:
                self.abandon(list(names), [*files, *filter(None, names.values())])
            raise
        for file, content in contents:
            file.content, file.dirty_on = content, None if is_committed else via
        for descriptor in self.model.descriptors:
            descriptor.is_current &= descriptor.mount is via or descriptor.file not in files
        for changed, file in names.items():
            self.model.trash.pop(changed, None)
            self.model.names.pop(changed, None)
            self.model.names |= {changed: file} if file else {}
            self.model.unseen |= {(mount, changed) for mount in self.configuration.mounts if mount != via.name}

    def abandon(self, paths: list[str], files: Sequence[File]) -> None:
        """Never change these paths and files again, because a failed operation may still take effect."""
        files = [*files, *(self.model.names[path] for path in paths if path in self.model.names)]
        for path in {*paths, *(path for file in files for path in self.model.paths_of(file))}:
            self.model.names.pop(path, None)
            self.model.trash.pop(path, None)
            for pool in (self.paths, self.crowd_paths):
                if path in pool:
                    pool[pool.index(path)] = f"{path.partition('~')[0]}~{next(self.numbers)}"
        self.model.trash = {path: file for path, file in self.model.trash.items() if file not in files}
        for descriptor in [one for one in self.model.descriptors if one.file in files]:
            self.model.descriptors.remove(descriptor)
            with contextlib.suppress(OSError):
                os.close(descriptor.fd)

    @contextlib.contextmanager
    def abandoning(self, paths: list[str], files: Sequence[File] = ()) -> Iterator[None]:
        try:
            yield
        except Skip:
            self.abandon(paths, files)
            raise

    # --- what a program must do before it switches to another client

    def prepare(self, via: Interface, *paths: str) -> None:
        """Commit what other mounts hold of these paths, and wait until `via` has seen their latest names."""
        for path in paths:
            file = self.model.names.get(path)
            users = {via, *(one.mount for one in self.model.descriptors if one.file is file)}
            if file and users != {file.dirty_on}:
                self.commit(file)
            if isinstance(via, Mounted) and (via.name, path) in self.model.unseen:
                self._await_name(via, path)

    def commit(self, file: File) -> None:
        if (mount := file.dirty_on) is None:
            return
        held = [one.fd for one in self.model.descriptors if one.file is file and one.mount is mount]
        path = "" if held else self.model.paths_of(file)[0]
        if (mount.name, path) in self.model.unseen:
            self._await_name(mount, path)
        with self.abandoning([], [file]), self.record("fsync", mount, "", path, file=file.id, commits=(file.id,)):
            if held:
                os.fsync(held[0])
            else:
                mount.sync(path)
        file.dirty_on = None

    def _await_name(self, mount: Mounted, path: str) -> None:
        def inode(stat: Callable[[], int]) -> int:
            try:
                return 1 if stat() and ".snapshot" in path else stat()  # a mount numbers the files of snapshots anew
            except FileNotFoundError:
                return ABSENT

        with self.abandoning([path]), self.record("await name", mount, "", path):
            expect(
                lambda: inode(lambda: (mount.point / path).stat().st_ino),
                lambda: inode(lambda: self.admin.client.stat(f"{ROOT}/{path}").inode),
            )
        self.model.unseen.discard((mount.name, path))

    def await_content(self, descriptor: Descriptor) -> None:
        """Wait until an open descriptor shows what other clients have written."""
        file = descriptor.file
        if file.dirty_on is not descriptor.mount:
            self.commit(file)
        if not descriptor.is_current:
            with self.abandoning([], [file]), self.record("await content", descriptor.mount, "", "", file=file.id):
                expect(lambda: digest(read_all(descriptor.fd)), lambda: digest(file.content))
            descriptor.is_current = True


def refused(call: Callable[[], object], *expected: Error) -> bool:
    """Return whether a call fails with one of these errors. Raise any other."""
    try:
        call()
    except (Failure, DfsError, OSError) as error:
        if as_failure(error).error not in expected:
            raise
        return True
    return False


def expect(found: Callable[[], object], expected: Callable[[], object], wait_s: float = WAIT_S) -> None:
    """Wait until two functions return the same; raise `Failure` if they still differ after `wait_s`."""
    last: list[Any] = [None, None]

    def is_equal() -> bool:
        last[:] = expected(), found()
        return last[0] == last[1]

    try:
        wait_until(is_equal, wait_s, "the results are equal")
    except DeadlineExceeded:
        if is_equal():  # this process may have been starved since the last attempt
            return
        if isinstance(last[0], set):
            last[:] = sorted(last[0] - last[1])[:5], sorted(last[1] - last[0])[:5]
        raise Failure(Error.WRONG, f"expected {last[0]}, found {last[1]}") from None
