"""Two in-process clusters for the tests of mirrors, with generated histories and an independent comparison."""

import contextlib
import itertools
import os
import stat
import struct
from collections import Counter
from unittest import mock

from dfs import errors
from dfs.client import DfsClient, Kind, NewAttributes
from dfs.client.core import Core, core_of
from dfs.client.rpc.interceptors import Interceptor
from dfs.master.state.cluster.lineage import SKIP_MIN
from dfs.master.state.commands import SkipIdentifiers
from dfs.master.state.handlers import mirror_editor
from dfs.master.state.handlers.history_commands import skip_identifiers
from dfs.mirror import pull
from dfs.mirror.omissions import LOST_DATA
from dfs.mirror.reader import SourceReader
from dfs.net import messages as m
from dfs.net.stamps import LockMode, version_path
from dfs.rules import acl
from dfs.runtime.clock import NOW
from tests.support.in_process.cluster import MemoryCluster

NAMES = ("a", "b", "c", "d", "é\n")
SIZES = (0, 1, 100, 100, 5000, 40_000, 300_000)
NO_ID = 0xFFFFFFFF
ACL = acl.VERSION + b"".join(
    struct.pack("<HHI", *entry)
    for entry in ((1, 7, NO_ID), (2, 5, 1234), (4, 5, NO_ID), (16, 5, NO_ID), (32, 0, NO_ID))
)


def start_cluster(tmp_path_factory):
    return MemoryCluster(tmp_path_factory.mktemp("site"), chunk_servers=1, replication=1, chunk_size=128 * 1024)


class Killed(BaseException):
    """Ends a pull like the death of its process."""


class Requests(Interceptor):
    """Counts the requests to the masters of both clusters, and calls `before` with each."""

    def __init__(self):
        self.counts = Counter()
        self.before = lambda _message: None

    def wrap_ask(self, ask):
        def seen(message, *arguments, **options):
            self.counts[type(message).__name__] += 1
            self.before(message)
            return ask(message, *arguments, **options)

        return seen

    wrap_send = wrap_ask

    def at(self, number, action, kind=m.Message):
        """Call `action` once, before request `number` of a kind."""
        numbers = itertools.count()
        self.before = lambda message: isinstance(message, kind) and next(numbers) == number and action()

    def kill_at(self, number, kind=m.Message):
        numbers, is_dead = itertools.count(), False

        def before(message):
            nonlocal is_dead
            is_dead = is_dead or (isinstance(message, kind) and next(numbers) == number)
            if is_dead and not isinstance(message, m.KeepWrites | m.AbandonWrites):
                raise Killed

        self.before = before


class Sites:
    """The directory `root` in both clusters. `source` and `target` have the cluster secrets."""

    def __init__(self, source, target, root, clusters=()):
        self.source, self.target, self.root, self.clusters = source, target, root, clusters
        self.timeout_s = 30  # of a pull's source client
        self._awaits_repair = True
        self.key = source.keys.create(root[1:], root, "read,list")
        self.requests = Requests()
        self._numbers = itertools.count(1000)

    def snapshot(self):
        return self.source.snapshots.create(self.root, f"s{next(self._numbers)}").name

    def scheduled(self, period):
        """Take a snapshot with the name that a schedule would give it."""
        return self.source.snapshots.create(self.root, f"{period}-20260101-{next(self._numbers)}").name

    def back_up_source(self, *, restarts=True):
        """Return a function that rolls the source's masters back to their present state, as a VM snapshot would."""
        master = self.clusters[0].masters[0]
        pieces = [*master.state.dump()]

        def roll_back():
            parts = master.state.parts
            sessions, next_id, history = parts.sessions, parts.namespace.next_id, parts.history
            master.state.load(pieces)
            parts = master.state.parts
            parts.sessions, parts.history = sessions, history  # the chunk servers go back too; the clients go on
            if restarts:
                skip_identifiers(parts, SkipIdentifiers(next_id + SKIP_MIN, SKIP_MIN))

        return roll_back

    @contextlib.contextmanager
    def damaged(self, *names, offset=0):
        """Make the source's reads of some files fail from `offset` on, as after the loss of a block."""
        inodes = {self.source.lstat(f"{self.root}/{name}").inode for name in names}
        read_files, read_ranges = SourceReader.read_files, SourceReader.read_ranges
        error = errors.ChunkCorrupt("damaged", handle="00")

        def files(reader, wanted, cancellation):
            for status, content in zip(wanted.values(), read_files(reader, wanted, cancellation), strict=True):
                yield error if status.inode in inodes else content

        def ranges(reader, path, status, wanted, cancellation):
            if status.inode in inodes and wanted[-1].stop > offset:
                raise error
            yield from read_ranges(reader, path, status, wanted, cancellation)

        with mock.patch.multiple(SourceReader, read_files=files, read_ranges=ranges):
            yield

    def zero_block(self, site, path):
        """Overwrite the beginning of a file on the only chunk server of `site`, which is `source` or `target`."""
        extent = core_of(site).ask(m.Locate(path), m.LocateReply).extents[0]
        _, fd, _ = self.clusters[site is self.target].chunk_servers[0].store._held[extent.handle]
        os.pwrite(fd, bytes(min(extent.length, 64 * 1024)), extent.chunk_offset)
        self._awaits_repair = False

    def status(self):
        return next(self.target.snapshots.mirrors(self.root))

    def names(self):
        return [snapshot.name for snapshot in self.target.snapshots.list(self.root)]

    def pull(self, **options):
        self.requests.counts.clear()
        with (
            self.source.as_key(self.key) as keyed,
            self._observed(keyed, self.timeout_s) as source,
            self._observed(self.target, 30) as target,
        ):
            try:
                return pull(source, self.root, target, self.root, **options)
            finally:
                self.requests.before = lambda _message: None

    def _observed(self, like, timeout_s):
        client = DfsClient.__new__(DfsClient)
        client._attach(Core(like.access, timeout_s=timeout_s, interceptors=[self.requests]))
        if not self._awaits_repair:
            fail_fast(client)
        return client

    def mirror(self, **options):
        """Take a snapshot, pull it and compare."""
        self.snapshot()
        return self.checked(self.pull(**options))

    def checked(self, result):
        expected = picture(self.source, self.source.snapshots.path(self.root, result.source_snapshot))
        assert picture(self.target, self.target.snapshots.path(self.root, result.snapshot)) == expected
        assert not [*self.target.snapshots.changes(self.root, result.snapshot)]
        assert m.PULL_PROGRESS not in self.names()
        if versioning_of(self.source, self.root):
            original = self.source.snapshots.path(self.root, result.source_snapshot)
            assert versions_in(self.target, self.root) == versions_in(self.source, original)
        return result


def refused_files():
    """Make the target refuse every file of a pull, as at a limit."""
    return mock.patch.object(mirror_editor, "require_extents", side_effect=errors.LimitExceeded("too many"))


def fail_fast(client):
    """Let a read of lost data time out at once. A short timeout would also end other requests on a busy machine."""
    reader = core_of(client).reader
    read_round = reader._read_round

    def expire(reading):
        is_retryable = read_round(reading)
        if reading.left and (not reading.replicas or isinstance(reading.last_error, LOST_DATA)):
            reading.deadline = NOW
        return is_retryable

    reader._read_round = expire


def picture(client, root):
    """Return all that a mirror keeps of a tree, by relative path, using only listings and reads."""
    statuses, todo = {"": client.stat(root, with_xattrs=True)}, [""]
    for directory in todo:
        for entry in client.list(root + directory, with_xattrs=True):
            statuses[f"{directory}/{entry.path}"] = entry
            todo += [f"{directory}/{entry.path}"] * (entry.kind is Kind.DIRECTORY)
    contents = client.get_many([root + path for path, status in statuses.items() if stat.S_ISREG(status.mode)])
    first_names = {}
    return {
        path: (
            (oct(it.mode), it.uid, it.gid, it.mtime_ns, it.link, it.hole_size, it.xattrs),
            first_names.setdefault(it.inode, path),
            hash(contents.get(root + path)),
        )
        for path, it in statuses.items()
    }


def versioning_of(client, root):
    return {it.path: (it.settings, it.version_count) for it in client.versioning.list(root)}


def versions_in(client, root):
    """Return the key, stamp and content of each version and delete marker below a directory."""
    listed = [it for it in client.objects(root).list_versions().versions if not it.key.endswith("/")]
    paths = [version_path(f"{root}/{it.key}", it.stamp.version_id) for it in listed]
    contents = client.get_many([path for path, it in zip(paths, listed, strict=True) if not it.stamp.is_marker])
    # The time of a file without a stamp depends on its ctime, which is not mirrored.
    stamps = [it.stamp._replace(time_us=0) if it.stamp.is_null else it.stamp for it in listed]
    return [(it.key, stamp, contents.get(path)) for it, stamp, path in zip(listed, stamps, paths, strict=True)]


def change_versions_randomly(client, root, rng, count):
    """Make random changes, between which versioning begins and ends, and versions are locked and deleted."""
    for _ in range(count):
        with contextlib.suppress(errors.NotPermitted, errors.DirectoryNotEmpty):
            change_randomly(client, root, rng, 2)
        with contextlib.suppress(errors.Conflict, errors.NotPermitted, errors.InvalidArgument, errors.NotFound):
            rng.choice(_version_changes(client, root, rng))()


def _version_changes(client, root, rng):
    directory = rng.choice([root, *(path for path, it in client.walk(root) if it.kind is Kind.DIRECTORY)])
    versioned, states = rng.choice([*versioning_of(client, root)] or [directory]), m.VersioningState
    tree = client.objects(versioned)
    listed = [it for it in tree.list_versions().versions if not it.key.endswith("/")]
    some = rng.sample(listed, min(1, len(listed)))

    def delete(versions):
        entries = [m.DeletedVersion(tree.path_of(it.key), version_id=it.stamp.version_id) for it in versions]
        return entries and tree.delete_versions(entries, bypass=True)

    def move_versioning():
        delete(it for it in listed[::-1] if it.stamp.is_marker or not it.is_latest)
        client.versioning.set(versioned, states.OFF)
        client.versioning.set(directory, states.ENABLED)

    def overwrite():
        with contextlib.suppress(errors.IsADirectory, errors.NotADirectory, errors.AlreadyExists, errors.LinkLoop):
            tree.put(rng.choice([*(it.key for it in some), "f"]), rng.randbytes(rng.choice(SIZES)))

    retention = m.DefaultRetention(LockMode.GOVERNANCE, 1) if rng.random() < 0.2 else None
    return [
        *[overwrite] * 5,
        *[lambda: client.versioning.set(directory, states.ENABLED)] * 3,
        *[lambda: delete(some)] * 2,
        lambda: client.versioning.set(versioned, states.SUSPENDED),
        lambda: client.versioning.set(
            versioned, states.ENABLED, keep_count=rng.randrange(99, 999), retention=retention
        ),
        lambda: [tree.change_version(it.key, it.stamp.version_id, is_held=True) for it in some],
        move_versioning,
    ]


def change_randomly(client, root, rng, count):
    """Make random changes in `root` and in a directory beside it, to and from which entries are moved and linked."""
    outside = client.make_directory(f"{root}-outside", parents=True).path
    for _ in range(count):
        entries = dict(itertools.chain(client.walk(root), client.walk(outside)))
        with contextlib.suppress(
            errors.NotFound,
            errors.AlreadyExists,
            errors.IsADirectory,
            errors.NotADirectory,
            errors.InvalidArgument,
            errors.LinkLoop,
        ):
            rng.choice(_changes(client, root, outside, entries, rng))()


def _changes(client, root, outside, entries, rng):
    directories = [path for path, status in entries.items() if status.kind is Kind.DIRECTORY]
    new = f"{rng.choice([root, root, outside, *directories])}/{rng.choice(NAMES)}"
    file = rng.choice([path for path, status in entries.items() if stat.S_ISREG(status.mode)] or [new])
    one, other = (rng.choice([*entries] or [new]) for _ in range(2))
    directory, data = rng.choice(directories or [new]), rng.randbytes(rng.choice(SIZES))
    snapshots = [it.name for it in client.snapshots.list(root)] or ["none"]

    def set_attributes(path, **fields):
        return lambda: client.set_attributes(path, NewAttributes(**fields))

    return [
        *[lambda: client.put(data, new, overwrite=True, mtime_ms=1000)] * 4,
        *[lambda: client.make_directory(new)] * 4,
        *[lambda: client.link(file, new, overwrite=True)] * 4,
        *[lambda: client.rename(directory, new, overwrite=True)] * 3,
        *[lambda: client.rename(one, new, overwrite=True)] * 2,
        lambda: client.link(one, new, follow_symlinks=False),
        lambda: core_of(client).change(lambda call: m.Exchange(call, one, other), m.StatReply),
        lambda: client.put(rng.randbytes(client.stat(file).size), file, overwrite=True, mtime_ms=1000),
        lambda: client.write_at(file, rng.randrange(100_000), data[:5000]),
        lambda: client.truncate(file, rng.randrange(400_000)),
        lambda: client.punch_hole(file, rng.randrange(50_000), 1 + rng.randrange(50_000)),
        lambda: client.delete(one, recursive=True, skip_trash=rng.random() < 0.5),
        lambda: client.undelete(new),
        lambda: client.copy(one, new, recursive=True),
        lambda: client.symlink(rng.choice([outside, *NAMES]), new),
        lambda: client.create_file(new, NewAttributes(mode=stat.S_IFIFO | 0o600)),
        lambda: client.snapshots.restore(root, rng.choice(snapshots), rng.choice(NAMES), safety_name=""),
        set_attributes(rng.choice([root, one]), mode=rng.randrange(0o10000), uid=rng.randrange(3), gid=5),
        set_attributes(one, mtime_us=rng.randrange(-(10**15), 10**15), mtime_rest_ns=7),
        set_attributes(one, xattrs=((rng.choice(["user.a", "security.b"]), data[:9]),), drops_xattrs=True),
        set_attributes(file, xattrs=((acl.ACCESS, ACL), ("system.dfs.content.s3", b"etag"))),
        set_attributes(directory, xattrs=((acl.DEFAULT, ACL),)),
    ]
