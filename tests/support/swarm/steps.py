"""The steps that an actor chooses from. `@step` adds one, with its weight and the feature that it needs."""

import contextlib
import errno
import fcntl
import hashlib
import io
import os
import shutil
import stat
import struct
import time
from collections.abc import Callable
from typing import NamedTuple

from dfs.client.object_metadata import portable
from dfs.net.parts import PORTABLE_XATTR
from dfs.rules import acl
from tests.support.swarm import sequences
from tests.support.swarm.actor import Actor, Descriptor, File, Skip, expect
from tests.support.swarm.configuration import ACTORS, BURSTS, COUNTER, CROWD, GROUP, LOGS, ROOT, home_of
from tests.support.swarm.console import Console
from tests.support.swarm.history import Error, log_record
from tests.support.swarm.interfaces import S3, Failure, Interface, Mounted, lock, read_all, write_all

FILE_SIZE_MAX = 600_000  # a larger file is not extended
DESCRIPTORS_MAX = 3
SNAPSHOTS_MAX = 2
RECORD_SIZE_MAX = 8000
COUNTER_FORMAT = b"%020d"


class Step(NamedTuple):
    perform: Callable[[Actor], None]
    weight: float
    feature: str


STEPS: list[Step] = []


def step(weight: float, feature: str = "") -> Callable[[Callable[[Actor], None]], Callable[[Actor], None]]:
    def register(perform: Callable[[Actor], None]) -> Callable[[Actor], None]:
        STEPS.append(Step(perform, weight, feature))
        return perform

    return register


def access_list(user: int, permissions: int) -> bytes:
    entries = [(acl.OWNER, 6, -1), (acl.USER, permissions, user), (acl.OWNING_GROUP, 4, -1), (acl.MASK, 6, -1)]
    return acl.VERSION + b"".join(struct.pack("<HHi", *entry) for entry in [*entries, (acl.OTHERS, 0, -1)])


def _overwritten(old: bytes, offset: int, new: bytes) -> bytes:
    return old[:offset].ljust(offset, b"\0") + new + old[offset + len(new) :]


def _offset(actor: Actor, file: File) -> int:
    """Pick an offset within the file, at its end or beyond it."""
    size = min(len(file.content), FILE_SIZE_MAX)
    return actor.rng.choice((actor.rng.randint(0, size), size, size + actor.size()))


# --- reading, of any actor's files


def read_path(actor: Actor, via: Interface, style: str, path: str) -> None:
    with actor.record("read", via, style, path, "read", fresh_s=None if via.has_close_to_open else 0.0) as operation:
        operation.content = via.read(style, path)


@step(6)
def read_own(actor: Actor) -> None:
    read_path(actor, *actor.interface("read", "read"), actor.existing_path())


@step(6)
def read_other(actor: Actor) -> None:
    guess = f"{home_of(actor.rng.randrange(ACTORS))}/a"
    read_path(actor, *actor.interface("read", "read"), actor.pick([guess, *actor.seen[-20:]]))


@step(2)
def read_archive(actor: Actor) -> None:
    """Download a directory whose names do not change meanwhile: a snapshot, or the home unless its objects expire."""
    via, style = actor.interface("read archive", "read list")
    live = () if "expiry" in actor.configuration.features else actor.paths
    path = actor.pick([path for path in actor.model.names if path in live or ".snapshot" in path])
    directory, _, name = path.rpartition("/")
    with actor.record("read", via, style, path, "read list") as operation:
        operation.content = via.read_archive(directory).get(name)
        if operation.content is None:
            raise Failure(Error.MISSING, "the archive lacks the file")


def list_directory(actor: Actor, via: Interface, style: str, path: str) -> None:
    with actor.record("list", via, style, path, "list") as operation:
        operation.entries = tuple(via.list(style, path, actor.interleave))
    if path != CROWD:
        actor.seen += [f"{path}/{name}" for name in operation.entries if not name.startswith(".")]


@step(3)
def list_home(actor: Actor) -> None:
    list_directory(actor, *actor.interface("list", "list"), home_of(actor.rng.randrange(ACTORS)))


@step(3)
def list_crowd(actor: Actor) -> None:
    via, style = actor.interface("list", "list")
    for _ in range(actor.rng.randint(1, 2)):  # the second listing may come from a cache
        list_directory(actor, via, style, CROWD)


# --- contents


def _rights_at(file: File, offset: int) -> str:
    return "write" if offset < len(file.content) else "append"


def put_path(actor: Actor, path: str, chosen: tuple[Interface, str] | None = None) -> None:
    old, content = actor.model.names.get(path), actor.data()
    rights = "write" if old else "append"
    via, style = chosen or actor.interface("put", rights)
    if isinstance(via, Mounted) and old and not old.content:  # a mount fills the file in place
        rights = "append"
    if isinstance(via, Console) and old and not old.content and "write" not in via.rights:
        raise Skip  # so does an upload, depending on the file's links and attributes
    if isinstance(via, Console) and old:
        actor.trashed.add(path)  # the replaced file goes to the trash
    if style == "sync":
        rights += " read list"
    if old and old.dirty_on is not via:
        actor.commit(old)
    # A mount rewrites the file under all its names. The other interfaces do so only if it has no other name.
    is_mount = isinstance(via, Mounted)
    file = old if old and (is_mount or len(actor.model.paths_of(old)) == 1) else actor.new_file()
    if old and file is not old:
        actor.commit(old)
    contents = [(file, b""), (file, content)] if is_mount else [(file, content)]
    names, truncates = {} if file is old else {path: file}, is_mount and file is old
    with actor.change("put", via, style, path, rights, names=names, contents=contents, truncates=truncates):
        via.put(style, path, content, exists=bool(old))
        if isinstance(via, S3):
            expect(lambda: actor.admin.client.stat(f"{ROOT}/{path}").size, lambda: len(content), 0)
    sets_group = style == "sync" and os.geteuid() == 0
    inherits = not old and not sets_group and path.startswith(actor.home) and "acls" in actor.configuration.features
    if inherits and not actor.bursting:  # the check would recall the delegation
        with actor.record("inherit group", via, style, path):
            expect(lambda: actor.admin.client.stat(f"{ROOT}/{path}").gid, lambda: GROUP, 0)


@step(10)
def put(actor: Actor) -> None:
    put_path(actor, actor.pick(actor.paths, "path"))


@step(5)
def write(actor: Actor) -> None:
    path, content = actor.existing_path(), actor.data()
    file = actor.model.names[path]
    offset = _offset(actor, file)
    rights = _rights_at(file, offset)
    via, style = actor.interface("write", rights)
    actor.prepare(via, path)
    contents = [(file, _overwritten(file.content, offset, content))]
    with actor.change("write", via, style, path, rights, contents=contents, detail=f"{len(content)} at {offset}"):
        via.write(style, path, offset, content)


@step(4)
def append(actor: Actor) -> None:
    path, (via, style) = actor.existing_path(), actor.interface("append", "append")
    actor.prepare(via, path)
    file, content = actor.model.names[path], actor.data()
    if len(file.content) > FILE_SIZE_MAX:
        raise Skip
    with actor.change("append", via, style, path, "append", contents=[(file, file.content + content)]):
        via.append(style, path, content)


@step(2)
def truncate(actor: Actor) -> None:
    path = actor.existing_path()
    file = actor.model.names[path]
    size = actor.rng.choice((0, _offset(actor, file)))
    rights = _rights_at(file, size)
    via, style = actor.interface("truncate", rights)
    actor.prepare(via, path)
    with actor.change("truncate", via, style, path, rights, contents=[(file, file.content[:size].ljust(size, b"\0"))]):
        via.truncate(style, path, size)


@step(1, "compaction")
def compact(actor: Actor) -> None:
    path = actor.existing_path()
    with actor.record("compact", actor.admin, "", path):
        actor.admin.client.compact(f"{ROOT}/{path}")


# --- names


def delete_path(actor: Actor, path: str, chosen: tuple[Interface, str] | None = None) -> None:
    via, style = chosen or actor.interface("delete", "write")
    if "trash" not in actor.configuration.features and "permanent" in via.styles("delete"):
        style = "permanent"
    actor.prepare(via, path)
    file = actor.model.names[path]
    if len(actor.model.paths_of(file)) > 1 or any(one.file is file for one in actor.model.descriptors):
        actor.commit(file)
    # Under a tight quota, a key's entry can expire early, and `undelete` would then restore an older one.
    is_ambiguous = actor.configuration.has_tight_quota and path in actor.trashed
    actor.trashed.add(path)
    with actor.change("delete", via, style, path, "write", names={path: None}):
        via.delete(style, path)
    if style == "trash" and not actor.model.paths_of(file) and not is_ambiguous:
        actor.model.trash[path] = file


@step(4)
def delete(actor: Actor) -> None:
    delete_path(actor, actor.existing_path())


@step(2)
def change_crowd(actor: Actor) -> None:
    path = actor.pick(actor.crowd_paths)
    (delete_path if path in actor.model.names else put_path)(actor, path)


@step(3)
def rename(actor: Actor) -> None:
    source, target, (via, style) = actor.existing_path(), actor.pick(actor.paths), actor.interface("rename", "write")
    file = actor.model.names[source]
    if actor.model.names.get(target) is file or (target in actor.model.names and not via.rename_replaces):
        raise Skip
    actor.prepare(via, source, target)
    with actor.change("rename", via, style, source, "write", names={source: None, target: file}):
        via.rename(style, source, target)


def _copy(actor: Actor, call: str, source: str) -> None:
    target, (via, style) = actor.free_path(), actor.interface(call, "read append")
    actor.prepare(via, source, target)
    file, content = actor.new_file(), actor.model.names[source].content
    contents = [(file, b""), (file, content)] if isinstance(via, Mounted) else [(file, content)]
    with actor.change("copy", via, style, source, "read append", names={target: file}, contents=contents):
        via.copy(style, source, target)


@step(2)
def copy(actor: Actor) -> None:
    _copy(actor, "copy", actor.existing_path())


@step(3, "hard links")
def link(actor: Actor) -> None:
    source, target, (via, style) = actor.existing_path(), actor.free_path(), actor.interface("link", "read append")
    actor.prepare(via, source, target)
    with actor.change("link", via, style, source, "read append", names={target: actor.model.names[source]}):
        via.link(style, source, target)


@step(2, "trash")
def undelete(actor: Actor) -> None:
    path, (via, style) = actor.pick(list(actor.model.trash)), actor.interface("undelete", "write")
    with actor.change("undelete", via, style, path, "write", names={path: actor.model.trash[path]}):
        via.undelete(style, path)


@step(2, "acls")
def set_acl(actor: Actor) -> None:
    path, (via, style) = actor.existing_path(), actor.interface("set acl", "write")
    actor.prepare(via, path)
    user = actor.rng.randint(1000, 1009) if "write" in via.rights else 999  # setting the same ACL needs no such right
    value = access_list(user, actor.rng.choice((4, 6)))
    with actor.record("set acl", via, style, path, "write"):
        via.set_acl(style, path, value)
    actor.commit(actor.model.names[path])
    with actor.record("get acl", actor.admin, "", path):
        expect(lambda: actor.admin.client.getxattr(f"{ROOT}/{path}", acl.ACCESS), lambda: value)


@step(2)
def set_object_metadata(actor: Actor) -> None:
    """Set S3 metadata as a restore does. Its ETag must be stored if, and only if, it is that of the content."""
    path, (via, style) = actor.existing_path(), actor.interface("set metadata", "read write")
    if not via.rights >= {"read", "write"}:  # whether it reads depends on the content
        raise Skip
    actor.prepare(via, path)
    content, headers = actor.model.names[path].content, {"x-amz-meta-number": str(next(actor.numbers))}
    is_edited = bool(content) and actor.rng.random() < 0.5
    etag = hashlib.md5(content + b"!" * is_edited).hexdigest()
    with actor.record("set metadata", via, style, path, "read write"):
        os.setxattr(
            via.point / path, PORTABLE_XATTR, portable.encode(portable.Portable(len(content), etag, headers=headers))
        )
    actor.commit(actor.model.names[path])
    with actor.record("get metadata", actor.admin, "", path):
        expected = portable.Portable(len(content), "" if is_edited else etag, headers=headers)
        expect(lambda: portable.of_status(actor.admin.client.stat(f"{ROOT}/{path}")), lambda: expected)


# --- snapshots of the home directory


def snapshot_path(actor: Actor) -> str:
    return actor.pick([path for path in actor.model.names if ".snapshot" in path])


@step(2, "snapshots")
def take_or_remove_snapshot(actor: Actor) -> None:
    model, snapshots = actor.model, actor.admin.client.snapshots
    if len(model.snapshots) == SNAPSHOTS_MAX:
        name = actor.pick(list(model.snapshots))
        with actor.change("remove snapshot", actor.admin, "", name, "", names=dict.fromkeys(model.snapshots.pop(name))):
            snapshots.remove(f"{ROOT}/{actor.home}", name)
        return
    name, live = f"s{next(actor.numbers)}", [path for path in actor.paths if path in model.names]
    actor.prepare(actor.admin, *live)
    copies = {model.names[path]: actor.new_file() for path in live}
    names = {path.replace("/", f"/.snapshot/{name}/"): copies[model.names[path]] for path in live}
    contents = [(copy, file.content) for file, copy in copies.items()]
    with actor.change("snapshot", actor.admin, "", name, "", names=names, contents=contents):
        snapshots.create(f"{ROOT}/{actor.home}", name)
    model.snapshots[name] = names


@step(3, "snapshots")
def read_snapshot(actor: Actor) -> None:
    path, (via, style) = snapshot_path(actor), actor.interface("read", "read")
    actor.prepare(via, path)
    read_path(actor, via, style, path)


@step(1, "snapshots")
def list_versions(actor: Actor) -> None:
    saved = snapshot_path(actor)
    home, _, _, inner = saved.split("/")

    def found() -> bool:
        versions = actor.admin.client.versions(f"{ROOT}/{home}/{inner}")
        return any(it.snapshot and it.status.path == f"{ROOT}/{saved}" for it in versions)

    with actor.record("versions", actor.admin, "", saved):
        expect(found, lambda: True)


@step(1, "snapshots")
def copy_from_snapshot(actor: Actor) -> None:
    _copy(actor, "copy from snapshot", snapshot_path(actor))


@step(2, "snapshots")
def restore_file(actor: Actor) -> None:
    saved = snapshot_path(actor)
    home, _, name, inner = saved.split("/")
    path, content = f"{home}/{inner}", actor.model.names[saved].content
    old = actor.model.names.get(path)
    if path not in actor.paths or (old and old.content == content):  # an unchanged file may keep its inode
        raise Skip
    actor.prepare(actor.admin, path)
    file = actor.new_file()
    via = actor.pick([actor.admin, *(one for one in actor.interfaces if isinstance(one, Console) and one.is_operator)])
    with actor.change("restore", via, "", saved, "", names={path: file}, contents=[(file, content)]):
        if isinstance(via, Console):
            via.restore(saved)
        else:
            via.client.snapshots.restore(f"{ROOT}/{home}", name, inner, safety_name="")


# --- bursts of changes that a mount defers, after which another client enters


def _write_back_mount(actor: Actor) -> Mounted:
    return actor.pick([one for one in actor.interfaces if isinstance(one, Mounted) and one.writes_back])


@step(3)
def burst_in_home(actor: Actor) -> None:
    mount, features = _write_back_mount(actor), ("", *actor.configuration.features)
    actor.prepare(mount, *actor.paths)
    actor.bursting = mount
    for perform in actor.rng.choices((put, put, put, append, rename, delete, read_own), k=actor.rng.randint(4, 12)):
        with contextlib.suppress(Skip):
            perform(actor)
    actor.bursting = None
    entering = (read_own, read_archive, put, copy, rename, delete, take_or_remove_snapshot, restore_file)
    if actor.rng.random() < 0.7:
        with contextlib.suppress(Skip):
            actor.pick([one for one in STEPS if one.perform in entering and one.feature in features]).perform(actor)
    list_directory(actor, *actor.interface("list", "list"), actor.home)


@step(1.5)
def burst_in_new_directory(actor: Actor) -> None:
    """No other actor uses the directory, so it is delegated whatever the thresholds are."""
    mount, seed = _write_back_mount(actor), actor.rng.getrandbits(48)
    path, changes = f"{BURSTS}/{seed}", sequences.generate(seed)[: actor.rng.randint(5, sequences.LENGTH)]
    try:
        with actor.record("burst", mount, "", path, detail=str(changes)):
            sequences.perform(mount.point / path, changes)
            if actor.rng.random() < 0.5:
                _require_equal(sequences.mounted_tree(mount.point / path), changes[-1].tree)
        _enter(actor, path, changes[-1])
    finally:
        with actor.record("remove tree", mount, "", path):
            if (mount.point / path).exists():
                shutil.rmtree(mount.point / path)
    with actor.record("find removed tree", actor.admin, "", path):
        _require_equal(actor.admin.client.exists(f"{ROOT}/{path}"), expected=False)


def _enter(actor: Actor, path: str, last: sequences.Change) -> None:
    """The first request must see the last change. Only a mount may lag, because it caches names."""
    client, stored, name = actor.admin.client, f"{ROOT}/{path}", last.names[-1]
    readers = [one for one in actor.interfaces if "read" in one.rights and not isinstance(one, Mounted)]
    if "snapshots" in actor.configuration.features and actor.rng.random() < 0.3:
        with actor.record("enter", actor.admin, "snapshot", path):
            client.snapshots.create(stored, "burst")
            try:
                _require_equal(sequences.stored_tree(client, f"{stored}/.snapshot/burst"), last.tree)
            finally:
                client.snapshots.remove(stored, "burst")
    elif readers and name in sequences.FILES and name in last.tree:
        via, entry = actor.pick(readers), last.tree[name]
        with actor.record("enter", via, style := actor.pick(via.styles("read")), path):
            _require_equal(entry._replace(content=via.read(style, f"{path}/{name}")), entry)
    with actor.record("enter", actor.admin, "", path):
        _require_equal(sequences.stored_tree(client, stored), last.tree)


@step(1.5, "appends")
def append_during_truncation(actor: Actor) -> None:
    """Another client's append follows the data of a mount's `O_TRUNC`, whatever the file held."""
    mount = actor.pick([one for one in actor.interfaces if isinstance(one, Mounted) and "write" in one.rights])
    client, path = actor.admin.client, f"{BURSTS}/emptied-{next(actor.numbers)}"
    stored, old, header, record = f"{ROOT}/{path}", *(actor.data()[:100] for _ in range(3))
    with actor.record("truncate under appends", mount, "", path):
        if actor.rng.random() < 0.7:
            (mount.point / path).write_bytes(actor.rng.choice((b"", old, old)))
        with (mount.point / path).open("wb", buffering=0) as file:
            file.write(header)
            client.append_record(stored, record) if actor.rng.random() < 0.5 else client.append(record, stored)
        _require_equal(bytes(client.read_file(stored)[1]), header + record)
        (mount.point / path).unlink()


@step(1, "quotas")
def sync_after_failed_close(actor: Actor) -> None:
    """`fsync` stores the data of a refused `close`, or fails once if another client's version stays."""
    mounts = [one for one in actor.interfaces if isinstance(one, Mounted) and "write" in one.rights]
    mount = actor.pick([one for one in mounts if "close=async" not in actor.configuration.mounts[one.name].options])
    client, directory = actor.admin.client, f"{BURSTS}/refused-{next(actor.numbers)}"
    path, draft, later = f"{directory}/file", b"draft" * 200, actor.rng.choice((b"", b"later"))
    head = draft[: actor.rng.choice((0, 10))]

    with actor.record("sync after failed close", mount, "", path):
        (mount.point / directory).mkdir()
        try:
            client.quotas.set(f"{ROOT}/{directory}", stored_size=100)
            with (mount.point / path).open("wb", buffering=0) as file:
                if file.write(head):
                    os.fsync(file)  # the quota of the root can refuse this, which ends the step
                file.write(draft[len(head) :])
                _require_equal(error_of(io.FileIO.close, file, errno.EDQUOT), errno.EDQUOT)
            if later:
                client.put(later, f"{ROOT}/{path}", overwrite=True)
            elif head:  # this does not conflict with the rest
                client.write_at(f"{ROOT}/{path}", 0, head[:1])
            client.quotas.set(f"{ROOT}/{directory}", stored_size=1 << 20)
            # RELEASE is asynchronous, and the changes of a file that is still open are not superseded.
            # If the mount held any lock at the failure, they also yield to a version that does not conflict.
            may_yield = later or (head and "locks" in actor.configuration.features)
            is_superseded = may_yield and error_of(mount.sync, path, errno.EIO)
            mount.sync(path)
            found = bytes(client.read_file(f"{ROOT}/{path}")[1])
            start = len(head) if later else 0  # the later version has replaced the head
            _require_equal(*((found, later or head) if is_superseded else (found[start:], draft[start:])))
        finally:
            shutil.rmtree(mount.point / directory)


def error_of(function, argument, expected: int) -> int:
    """Return the error number of a call, or 0. Raise any error other than `expected`."""
    try:
        function(argument)
    except OSError as error:
        if error.errno != expected:
            raise
        return expected
    return 0


def _require_equal(found: object, expected: object) -> None:
    if found != expected:
        raise Failure(Error.WRONG, f"expected {expected}, found {found}")


# --- descriptors that stay open on a mount while other interfaces change their files


@step(3, "descriptors")
def open_descriptor(actor: Actor) -> None:
    if len(actor.model.descriptors) == DESCRIPTORS_MAX:
        close_descriptor(actor, actor.pick(actor.model.descriptors))
    path, (via, style) = actor.existing_path(), actor.interface("descriptor", "write")
    actor.prepare(via, path)
    file = actor.model.names[path]
    with actor.record("open", via, style, path, "write", file=file.id):
        actor.model.descriptors.append(Descriptor(via, os.open(via.point / path, os.O_RDWR), file))


def close_descriptor(actor: Actor, descriptor: Descriptor) -> None:
    file, mount = descriptor.file, descriptor.mount
    commits = (file.id,) if file.dirty_on is mount else ()
    if not commits and not actor.model.paths_of(file):  # no name through which to commit it later
        actor.commit(file)
    actor.model.descriptors.remove(descriptor)
    with actor.abandoning([], [file]), actor.record("close", mount, "", "", file=file.id, commits=commits):
        os.close(descriptor.fd)
    if commits:
        file.dirty_on = None


def _current_descriptor(actor: Actor) -> Descriptor:
    descriptor = actor.pick(actor.model.descriptors, "descriptor")
    if not descriptor.is_current and descriptor.mount.styles("lock") and actor.rng.random() < 0.5:
        with actor.record("lock", descriptor.mount, "posix", "", file=descriptor.file.id):  # as a database would
            lock(descriptor.fd, "posix", fcntl.F_RDLCK)
            lock(descriptor.fd, "posix", fcntl.F_UNLCK)
    actor.await_content(descriptor)
    return descriptor


@step(6, "descriptors")
def write_descriptor(actor: Actor) -> None:
    descriptor = _current_descriptor(actor)
    file, content, style = descriptor.file, actor.data(), actor.rng.choice(("", "", "fsync"))
    offset = _offset(actor, file)
    effect = {"contents": [(file, _overwritten(file.content, offset, content))], "is_committed": bool(style)}
    with actor.change("pwrite", descriptor.mount, style, "", "", detail=f"{len(content)} at {offset}", **effect):
        write_all(descriptor.fd, content, offset)
        if style:
            os.fsync(descriptor.fd)


@step(6, "descriptors")
def read_descriptor(actor: Actor) -> None:
    descriptor, style = _current_descriptor(actor), actor.rng.choice(("cached", "uncached"))
    with actor.record("pread", descriptor.mount, style, "", file=descriptor.file.id) as operation:
        if style == "uncached":
            os.posix_fadvise(descriptor.fd, 0, 0, os.POSIX_FADV_DONTNEED)
        operation.content = read_all(descriptor.fd)


@step(2, "descriptors")
def chmod_descriptor(actor: Actor) -> None:
    """Another client sees the mode of a file with uncommitted writes at once, and no commit undoes its own chmod."""
    descriptor, client = _current_descriptor(actor), actor.admin.client
    file, mount, content = descriptor.file, descriptor.mount, actor.data()
    path = actor.pick(actor.model.paths_of(file))
    if actor.bursting:  # the other client would recall the delegation
        raise Skip

    def stored_mode() -> int:
        return stat.S_IMODE(client.stat(f"{ROOT}/{path}").mode)

    effect = {"contents": [(file, _overwritten(file.content, 0, content))], "is_committed": True}
    with actor.change("pwrite", mount, "fsync", "", "", detail=f"{len(content)} at 0, and fchmod", **effect):
        mode = stored_mode()
        write_all(descriptor.fd, content, 0)
        os.fchmod(descriptor.fd, mode ^ stat.S_IXUSR)
        expect(stored_mode, lambda: mode ^ stat.S_IXUSR, 0)
        client.chmod(f"{ROOT}/{path}", mode)
        os.fsync(descriptor.fd)
        expect(stored_mode, lambda: mode, 0)


# --- logs that all actors append to


@step(8, "appends")
def append_record(actor: Actor) -> None:
    path, (via, style) = actor.pick(LOGS), actor.interface("append record", "append")
    record = log_record(next(actor.numbers), min(actor.size(), RECORD_SIZE_MAX))
    with actor.record("append record", via, style, path, "append", record=record, is_committed=True):
        via.append(style, path, record)


@step(4, "appends")
def read_log(actor: Actor) -> None:
    read_path(actor, *actor.interface("read", "read"), actor.pick(LOGS))


@step(1, "appends")
def list_log_size(actor: Actor) -> None:
    """An S3 listing has the size that the log had at some moment during the request."""
    via = actor.pick([one for one in actor.interfaces if isinstance(one, S3) and "list" in one.rights])
    path = actor.pick(LOGS)
    with actor.record("list size", via, "", path):
        before = actor.admin.client.stat(f"{ROOT}/{path}").size
        if (listed := via.listed_size(path)) is None or listed < before:
            raise Failure(Error.WRONG, f"listed with {listed} bytes, after stat had returned {before}")


# --- locks


@step(6, "locks")
def update_counter(actor: Actor) -> None:
    """Replace the content of a shared file under its lock."""
    via, style = actor.interface("lock", "read write")
    if (style == "flock") != actor.configuration.uses_flock:
        raise Skip
    record = COUNTER_FORMAT % next(actor.numbers)
    with (
        actor.record("update", via, style, COUNTER, "read write", record=record) as operation,
        via.locked(style, COUNTER) as (read, overwrite),
    ):
        acquired_s, operation.content = time.monotonic(), read()
        overwrite(record)
        operation.held_s = (acquired_s, time.monotonic())


@step(3, "locks")
def lock_own_files(actor: Actor) -> None:
    """Lock different files at once, live or in snapshots. Nobody else locks them, so no lock may be refused."""
    paths = {file: path for path, file in actor.model.names.items()}
    mounts = [one for one in actor.interfaces if isinstance(one, Mounted) and "write" in one.rights]
    chosen = [(actor.pick(mounts), path) for path in actor.rng.sample(list(paths.values()), min(4, len(paths)))]
    for mount, path in chosen:
        actor.prepare(mount, path)
    style = actor.rng.choice(Mounted.STYLES["lock"])
    with contextlib.ExitStack() as stack:
        for mount, path in chosen:
            is_saved = ".snapshot" in path
            with actor.abandoning([path]), actor.record("lock", mount, style, path):
                fd = os.open(mount.point / path, os.O_RDONLY if is_saved else os.O_RDWR)
                stack.callback(_unlock_and_close, actor, mount, style, path, fd)
                lock(fd, style, fcntl.F_RDLCK if is_saved else fcntl.F_WRLCK)


def _unlock_and_close(actor: Actor, mount: Mounted, style: str, path: str, fd: int) -> None:
    with actor.abandoning([path]), actor.record("unlock", mount, style, path):
        try:
            lock(fd, style, fcntl.F_UNLCK)
        finally:
            os.close(fd)
