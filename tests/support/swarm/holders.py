"""Programs that hold descriptors, locks, appenders and conditions while the masters return to an older copy.

Each is a generator with four parts: before the copy, before the loss, during the outage, and after the restore. It has
a directory of its own, and raises `Failure` for a wrong result.
"""

import contextlib
import errno
import fcntl
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from dfs import errors
from dfs.client import DfsClient
from dfs.fsspec import DfsFileSystem
from dfs.mount.commit.appenders import EXTENTS_MIN
from dfs.net.parts import NewAttributes
from tests.differential.mount_worker import data, digest
from tests.support.swarm.actor import WAIT_S, expect
from tests.support.swarm.configuration import ROOT
from tests.support.swarm.console import Console
from tests.support.swarm.history import Error
from tests.support.swarm.interfaces import S3, Failure, Interface, Library, Mounted, lock, read_all, write_all

OLD, LOST, NEW = b"at the copy\n", b"after the copy, and lost\n", b"after the restore\n"
LARGE_SIZE = 300_000  # several chunks
DECOYS_MAX = 2000


@dataclass
class Place:
    """The directory of one holder, relative to the root of the run. `stack` closes what the holder leaves open."""

    via: Any
    directory: str
    client: DfsClient  # has the cluster secret
    fs: DfsFileSystem
    stack: contextlib.ExitStack

    def path(self, name: str) -> str:
        return f"{ROOT}/{self.directory}/{name}"

    def content(self, name: str) -> bytes:
        return bytes(self.client.read_file(self.path(name))[1])

    def put(self, name: str, content: bytes) -> Any:
        return self.client.put(content, self.path(name), overwrite=True)

    def open(self, name: str, flags: int) -> int:
        """Open a file on the mount, once the mount shows it."""
        path = self.via.point / self.directory / name
        expect((path.parent if flags & os.O_CREAT else path).exists, lambda: True)
        fd = os.open(path, flags, 0o644)
        self.stack.callback(_quietly, partial(os.close, fd))
        return fd


class Holder(NamedTuple):
    name: str
    interface: type[Interface]
    run: Callable[[Place], Iterator[None]]


HOLDERS: list[Holder] = []


def holder(interface: type[Interface], *variants: str) -> Callable[[Any], Any]:
    def register(run: Any) -> Any:
        name = run.__name__.replace("_", " ")
        found = [Holder(f"{name}, {one}", interface, partial(run, variant=one)) for one in variants]
        HOLDERS.extend(found or [Holder(name, interface, run)])
        return run

    return register


def _quietly(call: Callable[[], object]) -> bool:
    try:
        call()
    except OSError, errors.DfsError:
        return False
    return True


def _require(is_true: bool, problem: str) -> None:
    if not is_true:
        raise Failure(Error.WRONG, problem)


def _equal(found: object, expected: object) -> None:
    _require(found == expected, f"expected {expected!r:.200}, found {found!r:.200}")


def _fails(what: str, call: Callable[[], object], *kinds: type[Exception]) -> None:
    try:
        call()
    except kinds:
        return
    raise Failure(Error.WRONG, f"{what} succeeded")


def _is_stale(what: str, call: Callable[[], object]) -> None:
    try:
        call()
    except OSError as error:
        _require(error.errno == errno.ESTALE, f"{what} failed with {errno.errorcode[error.errno]}, not ESTALE")
    else:
        raise Failure(Error.WRONG, f"{what} succeeded")


def _write(fd: int, content: bytes, offset: int = 0) -> None:
    write_all(fd, content, offset)
    os.fsync(fd)


def _append(fd: int, content: bytes) -> None:
    os.write(fd, content)
    os.fsync(fd)


def _read_or_error(fd: int) -> bytes | None:
    try:
        return read_all(fd)
    except OSError:
        return None


# --- descriptors


@holder(Mounted)
def lost_file(place: Place) -> Iterator[None]:
    yield
    fd = place.open("file", os.O_RDWR | os.O_CREAT)
    _write(fd, LOST)
    inode = place.client.stat(place.path("file")).inode
    _equal(read_all(fd), LOST)
    yield
    is_dirty = _quietly(partial(write_all, fd, b"dirty", 0))
    yield
    decoys: list[str] = []  # masters that reuse inode numbers would give one of these that of the lost file
    while len(decoys) < DECOYS_MAX and (not decoys or place.client.stat(place.path(decoys[-1])).inode < inode):
        decoys += [f"decoy{len(decoys) + number}" for number in range(20)]
        place.client.put_many({place.path(name): NEW for name in decoys[-20:]})
    is_written = _quietly(partial(_write, fd, b"misdirected"))
    _equal([name for name in decoys if place.content(name) != NEW], [])
    _require(not is_written, "a write to a lost file succeeded")
    _is_stale("a write to a lost file", partial(_write, fd, NEW))
    expect(partial(_read_or_error, fd), lambda: None)
    expect((place.via.point / place.directory / "file").exists, lambda: False)
    is_saved = any(entry.path.startswith(place.path("file.")) for entry in place.client.list_trash())
    _require(is_saved or not is_dirty, "the uncommitted data is not in the trash")


@holder(Mounted, "write", "truncate", "append", "records", "overtaken write", "overtaken append", "overtaken records")
def older_version(place: Place, variant: str) -> Iterator[None]:
    """A change through a descriptor whose version is lost must not reach the restored one, or a successor of it."""
    is_append = variant.endswith(("append", "records"))
    for _ in range(EXTENTS_MIN if variant.endswith("records") else 1):
        place.client.append(OLD, place.path("file"))
    expected = place.content("file")
    fd = place.open("file", os.O_RDWR | (os.O_APPEND if is_append else 0))
    change = partial(_append, fd) if is_append else lambda content: _write(fd, content, len(expected))
    yield
    change(LOST)
    _equal(read_all(fd), expected + LOST)
    yield
    if variant in ("write", "append", "records"):
        _quietly(partial(change, b"during the outage\n"))
    yield
    if "overtaken" in variant:
        place.client.append(NEW * 2, place.path("file"))  # more than was lost
        expected += NEW * 2
    old_change = partial(os.ftruncate, fd, 3) if variant == "truncate" else partial(change, b"mixed\n")
    _is_stale("a change of a lost version", old_change)
    _is_stale("a second change of a lost version", old_change)
    _equal(place.content("file"), expected)
    expect(lambda: _read_or_error(fd) in (None, expected), lambda: True)
    new = place.open("file", os.O_RDWR | os.O_APPEND)
    _append(new, NEW)
    _equal((read_all(new), place.content("file")), (expected + NEW, expected + NEW))


@holder(Mounted)
def unchanged_file(place: Place) -> Iterator[None]:
    place.put("file", OLD)
    fd = place.open("file", os.O_RDWR)
    yield
    _equal(read_all(fd), OLD)
    yield
    yield
    _write(fd, NEW, len(OLD))
    _equal((read_all(fd), place.content("file")), (OLD + NEW, OLD + NEW))


@holder(Mounted)
def cached_pages(place: Place) -> Iterator[None]:
    place.put("file", OLD)
    yield
    place.put("file", LOST)
    fd = place.open("file", os.O_RDONLY)
    expect(partial(read_all, fd), lambda: LOST)
    yield
    yield
    expect(lambda: _read_or_error(fd) in (None, OLD), lambda: True)
    expect(partial(place.via.read, "buffered", f"{place.directory}/file"), lambda: OLD)


# --- locks


@holder(Mounted)
def mount_lock(place: Place) -> Iterator[None]:
    """Once another client has the lock, the holder from before the restore must not write."""
    place.put("file", OLD)
    place.put("other", OLD)
    fd, other = place.open("file", os.O_RDWR), place.open("other", os.O_RDWR)
    yield
    if not place.via.styles("lock"):
        return
    _in_new_session(lambda: [lock(one, "flock", fcntl.F_WRLCK) for one in (other, fd)])
    yield
    yield
    with place.client.lock(place.path("file"), timeout_s=WAIT_S):
        _in_new_session(partial(_fails, "a write under a lost lock", partial(_write, fd, NEW), OSError))
        _equal(place.content("file"), OLD)


def _in_new_session(call: Callable[[], object]) -> None:
    """Run a call in a child, because a lost lock would fence all writes of the actor's session."""
    reading, writing = os.pipe()
    if not (pid := os.fork()):
        try:
            os.setsid()
            call()
        except (Failure, OSError) as error:
            os.write(writing, str(error).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as pipe:  # noqa: PTH123 - a descriptor
        problem = pipe.read().decode()
    os.waitpid(pid, 0)
    _require(not problem, problem)


@holder(Library)
def library_locks(place: Place) -> Iterator[None]:
    """The copy has the holder and the lock that it releases, but not the one that it takes."""
    client = place.stack.enter_context(DfsClient(place.client.access, timeout_s=WAIT_S))
    released, taken = client.lock(place.path("released")), client.lock(place.path("taken"))
    place.put("taken", OLD)
    released.__enter__()
    yield
    taken.__enter__()
    _quietly(partial(released.__exit__, None, None, None))  # an earlier restore may have ended it
    yield
    yield
    with place.client.lock(place.path("taken"), timeout_s=WAIT_S):
        _fails("the release of a lost lock", partial(taken.__exit__, None, None, None), errors.Conflict)
    for name in ("released", "taken"):
        for one in (place.client, client):
            with one.lock(place.path(name), timeout_s=WAIT_S):
                pass


# --- conditions


@holder(Library)
def conditions(place: Place) -> Iterator[None]:
    """The same calls follow the copy twice, so masters that reuse identifiers would satisfy the old conditions."""
    client = place.client

    def change(content: bytes) -> tuple[Any, int]:
        place.put("deleted", content)
        return place.put("file", content), client.delete(place.path("deleted")).trash_id

    yield
    lost, trash_id = change(LOST)
    yield
    yield
    new, new_trash_id = change(NEW)
    is_later = min(new.inode, new.version) > lost.version and new_trash_id > trash_id
    _require(is_later, f"inode {new.inode} and trash ID {new_trash_id} follow {lost.version} and {trash_id}")
    path = place.path("file")
    for what, call in {
        "a put with a lost version": partial(client.put, LOST, path, version=lost.version),
        "a write with a lost version": partial(client.write_at, path, 0, LOST, version=lost.version),
        "a delete with a lost version": partial(client.delete, path, version=lost.version),
        "a chmod with a lost inode": partial(client.set_attributes, path, NewAttributes(0o600), inode=lost.inode),
        "an undelete with a lost trash ID": partial(client.undelete, place.path("deleted"), trash_id=trash_id),
    }.items():
        _fails(what, call, errors.Conflict, errors.NotFound)
    _equal(place.content("file"), NEW)


@holder(S3)
def etag(place: Place) -> Iterator[None]:
    """The ETag of a file that S3 has not stored derives from its version, size and mtime."""
    path, put = f"{place.directory}/file", partial(place.client.put, path=place.path("file"), mtime_ms=1)
    yield
    put(LOST)
    lost = place.via.etag(path)
    yield
    yield
    put(LOST.upper())
    try:
        place.via.put_if_match(path, LOST, lost)
    except Failure as failure:
        _require(bool(re.match("412 ", str(failure))), f"a put with a lost ETag: {failure}")
    _equal(place.content("file"), LOST.upper())
    place.via.put_if_match(path, NEW, place.via.etag(path))


@holder(Console)
def share_link(place: Place) -> Iterator[None]:
    """A link to a lost file never leads to the file that takes its name."""
    path = f"{place.directory}/file"
    yield
    place.put("file", LOST)
    link = place.via.share(path)
    _equal(place.via.follow(link), LOST)
    yield
    yield
    place.put("file", NEW)
    _fails("a link to a lost file", partial(place.via.follow, link), Failure)
    _equal(place.via.read("share link", path), NEW)


# --- appenders and the open files of the library


@holder(Library, "lost file", "lost tail", "kept tail")
def appender(place: Place, variant: str) -> Iterator[None]:
    """An appender continues only if the file has all of its records."""
    one = place.client.appender(place.path("file"))
    place.stack.callback(one.abandon)
    if variant == "kept tail":
        one.append(OLD).result()
    elif variant == "lost tail":
        place.put("file", OLD)
    yield
    # An earlier restore forgets the appender if the lost masters had sealed its tail and deleted the journal.
    with contextlib.suppress(*([errors.AppenderUnknown] if variant == "kept tail" else [])):
        one.append(LOST).result()
    yield
    yield
    if _quietly(lambda: one.append(NEW).result()):
        _equal(place.content("file"), OLD + LOST + NEW)
    elif variant == "lost file":
        _fails("a read of a lost file", partial(place.content, "file"), errors.NotFound)
    else:  # a kept tail was sealed, before the copy or after the second record
        allowed = (OLD, OLD + LOST) if variant == "kept tail" else (OLD,)
        _require(place.content("file") in allowed, f"the file has {place.content('file')!r}")
    place.client.append_record(place.path("file"), b"last\n")
    _require(place.content("file").endswith(b"last\n"), "the record of a new appender is missing")


@holder(Library, "library", "fsspec")
def open_files(place: Place, variant: str) -> Iterator[None]:
    """A reader gets its own version or an error. A writer commits chunks that the lost masters have allocated."""
    open_file = place.fs.open if variant == "fsspec" else place.client.open
    uncommitted = {"autocommit" if variant == "fsspec" else "commit": False}
    lost, written = data(LARGE_SIZE, 1), data(LARGE_SIZE, 2)
    place.put("read", OLD)
    yield
    place.put("read", lost)
    place.put("lost", LOST)
    reader, writer = open_file(place.path("read"), "rb"), open_file(place.path("written"), "wb", **uncommitted)
    place.stack.callback(_quietly, reader.close)
    first = reader.read(10)
    writer.write(written)
    writer.close()
    _equal(len(place.fs.ls(place.path(""))), 2)
    yield
    yield
    place.put("read", data(LARGE_SIZE, 3))
    with contextlib.suppress(errors.Conflict, errors.NotFound):
        _equal(digest(first + reader.read()), digest(lost))
    writer.commit()
    _equal(digest(place.content("written")), digest(written))
    _equal(place.fs.ls(place.path(""), detail=False), [place.path("read"), place.path("written")])
