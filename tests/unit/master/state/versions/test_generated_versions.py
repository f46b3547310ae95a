"""Random commands of all kinds in and around versioned directories. The checks know nothing of the rule."""

import os
import random
from collections import Counter
from itertools import groupby, pairwise

import pytest

from dfs.master.state.commands import BeginTail, CommitTail, ExpireLocks, PinInodes
from dfs.master.state.queries.listings import list_tree
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, PackedFile
from dfs.net.stamps import HISTORY_MARK, NULL_ID, LockMode, VersionLock, Written, stamp_of
from dfs.paths import at_inode
from dfs.rules.key_order import common_prefix
from tests.support.in_process.single_master import SERVERS
from tests.support.in_process.versioned_master import ENABLED, SUSPENDED, VersionedMaster
from tests.support.tiers import sampled

NAMES = ("a", "a", "a-b", "b", "\U0010ffff")
ROOTS = ("/t/locked", "/t/kept")


class History:
    def __init__(self, seed):
        self.rng, self.master = random.Random(seed), VersionedMaster(reloads=seed % 8 == 7)
        self.seen, self.versions, self.inodes, self.accepted = {}, {}, [1], Counter()
        self.waived = set()  # the versions that the last commands could delete or unlock
        self.master.put("/t/plain/b")
        self.master.do(m.Link, "/t/plain/b", "/u")
        for root in ROOTS:
            self.master.put(f"{root}/a/a")
            self.master.do(m.Link, "/t/plain/b", f"{root}/b")
        self.master.do(m.CreateSnapshot, "/t", "s")
        self.master.enable(ROOTS[0], retention=m.DefaultRetention(LockMode(1 + seed % 2), days=1))
        self.master.enable(ROOTS[1])

    def path(self, existing=0.3):
        rng = self.rng
        tree = [f"/{it.path}" for it in list_tree(self.master.state.parts, "/", "", 1000)[0] if it.path.count("/") > 1]
        if tree and rng.random() < existing:
            return rng.choice(tree)
        if self.versions and rng.random() < 0.3:
            return rng.choice(list(self.versions))[0]
        return "/".join([rng.choice([*ROOTS, *ROOTS, "/t/plain"]), *rng.choices(NAMES, k=rng.choice([1, 1, 2, 3]))])

    def hidden_paths(self):
        """Return each way to address the entries of the histories."""
        parts, found = self.master.state.parts, []
        for name, node in entries_after(parts.find("/t"), ""):
            found += [f"/t/{name}", f"/t/.snapshot/t/{name}", at_inode(node.inode)] if HISTORY_MARK in name else []
        return found

    def send(self, kind, *arguments, **keywords):
        reply = self.master.send(kind, *arguments, **keywords)
        self.accepted[kind] += not isinstance(reply, m.ErrorReply) and not getattr(reply, "failures", ())
        if isinstance(reply, m.StatReply):
            self.inodes.append(reply.status.inode)
        return reply

    def act(self):
        rng, master, send, one, two = self.rng, self.master, self.send, self.path(0.75), self.path()
        if rng.random() < 0.2 and (hidden := self.hidden_paths()):
            one, two = rng.choice([(rng.choice(hidden), two)] * 3 + [(one, rng.choice(hidden))])
        chunks, extents = master.content(rng.randint(1, 5))
        flag, opened = rng.random() < 0.5, rng.choice([one, at_inode(rng.choice(self.inodes[-8:]))])
        files, top = (PackedFile(one, extents), PackedFile(two, extents)), rng.choice([*ROOTS, "/t"])
        lock = VersionLock(LockMode(rng.choice([1, 2])), master.now_ms + rng.choice([10, 10**9]), flag)
        rng.choice(
            [
                *[lambda: send(m.CommitFile, two, chunks, extents, 1, True, True)] * 3,
                lambda: send(m.CommitFile, one, chunks, extents, 1, True, True, lock=lock),
                lambda: send(m.CommitFile, opened, chunks, extents, 1, True),
                lambda: send(rng.choice([m.CommitMany, m.CommitFiles, m.CommitTogether]), chunks, files, 1, True, True),
                lambda: send(m.ComposeFile, one, 0, (), 1, True, removed=two * flag),
                lambda: send(m.AppendExtents, opened, chunks, extents, True),
                lambda: send(m.WriteRange, opened, rng.randrange(6), chunks, extents),
                lambda: send(m.Truncate, opened, rng.randrange(6)),
                lambda: send(m.Concat, opened, (two,), flag),
                lambda: send(m.CreateFile, two, link=one.encode() * (rng.random() < 0.2)),
                lambda: send(m.Touch, one),
                lambda: send(m.SetAttributes, opened, NewAttributes(mode=0o600, drops_xattrs=True)),
                *[lambda: send(m.Rename, one, two, True)] * 3,
                lambda: send(m.Exchange, one, two),
                lambda: self.move_and_return(top, rng.choice([one, two, "/t/plain/b", "/u"])),
                lambda: send(m.Link, opened, two, True),
                lambda: send(m.CreateTemporary, top),
                lambda: send(m.Copy, rng.choice([one, one, ROOTS[1]]), two, True, True, flag),
                lambda: send(m.CopyStep, one, two, 0),
                lambda: send(m.SetReplicationStep, top, rng.choice([1, 2]), 0),
                *[lambda: send(m.Delete, rng.choice([one, one, one, top]), True, flag)] * 2,
                lambda: send(m.DeleteMany, (m.DeletedEntry(one), m.DeletedEntry(two, is_directory=flag)), 2),
                lambda: send(m.DeleteVersions, (m.DeletedVersion(one),) * 2, 2),
                lambda: send(m.Undelete, rng.choice([it.path for _, it in master.state.parts.trash.items()] or [two])),
                lambda: send(m.EmptyTrash),
                lambda: master.apply(PinInodes(tuple(self.inodes[-8:]))),
                lambda: master.apply(ExpireLocks(m.HOLDER_LEASE_MS, 100_000, 1)),
                lambda: send(m.CreateSnapshot, "/t", rng.choice("tu")),
                lambda: send(m.RestoreSnapshot, "/t", rng.choice("stu"), one[3:] * flag),
                lambda: send(m.SetVersioning, ROOTS[1], rng.choice([ENABLED, ENABLED, SUSPENDED])),
                lambda: self.append_records(one, chunks[0].handle),
                *[lambda: self.change_version(lock)] * 4,
            ]
        )()

    def move_and_return(self, directory, other):
        """A versioned directory takes its versions and locks along."""
        kind = self.rng.choice([m.Exchange, m.Exchange, m.Rename])
        self.master.settle()
        if other.startswith("/") and not isinstance(self.send(kind, directory, other), m.ErrorReply):
            self.master.settle()
            self.master.do(kind, other, directory)

    def append_records(self, path, handle):
        self.master.settle()
        self.master.sequence += 1
        file = self.master.state.parts.keeper.node(path)
        expected = (file.inode, file.version) if isinstance(file, File) else (0, 0)
        if self.master.apply(BeginTail(path, *expected, handle, SERVERS, 9)) == m.Done():
            assert self.master.apply(CommitTail(path, handle, 2, 9, SERVERS, (), ())) == m.Done()

    def change_version(self, lock):
        self.check()
        if not self.versions:
            return
        (path, version_id), bypass = self.rng.choice(list(self.versions)), self.rng.random() < 0.3
        old = self.versions[path, version_id].lock
        is_free = not old.is_retained(self.master.now_ms) or (bypass and old.mode is LockMode.GOVERNANCE)
        if self.rng.random() < 0.6:
            self.send(m.DeleteVersions, (m.DeletedVersion(path, version_id=version_id),), 2, bypass=bypass)
            self.waived |= {(path, version_id)} if is_free and not old.is_held else set()
        elif self.rng.random() < 0.5:
            self.send(m.ChangeVersion, path, 2, version_id, (lock.mode, lock.until_ms), bypass=bypass)
            self.waived |= {it for it in self.versions if it[1] == version_id and is_free}  # hard links too
        else:
            self.send(m.ChangeVersion, path, 2, version_id, is_held=lock.is_held, bypass=bypass)
            self.waived |= {it for it in self.versions if it[1] == version_id and bypass}
        self.check()

    def check(self):
        listed = self.master.listing()[0]
        self.check_listings(listed)
        files = [
            (path, stamp_of(it) if is_latest else stamp_of(it)._replace(written=Written.WHOLE))
            for path, it, is_latest in listed
            if self.master.state.parts.versioned.above(path) and not path.endswith("/")  # an empty root can be deleted
        ]
        versions = {(path, stamp.version_id): stamp for path, stamp in files}
        assert len(versions) == len(files), "an ID is listed twice"
        contents = {name: None if it.is_marker else self.master.bytes_of(*name) for name, it in versions.items()}
        for name, old in self.versions.items():
            is_replaceable = name[1] == NULL_ID and name[0].startswith(ROOTS[1])
            if name in self.waived or is_replaceable:
                continue
            assert name in versions or old.written is not Written.WHOLE, f"{name} is gone"
            if old.lock.is_active(self.master.now_ms) and (known := self.seen[name]):
                heirs = [it for it in versions if contents[it] and contents[it][: len(known)] == known]
                locks = [versions[it].lock for it in ([name] if name in versions else heirs)]
                assert any(self.covers(lock, old.lock) for lock in locks), f"{name} has lost its lock"
        for name, content in contents.items():
            assert self.seen.setdefault(name, content) == content or (name[1] == NULL_ID and ROOTS[1] in name[0]), name
        self.versions, self.waived = versions, set()

    def covers(self, new, old):
        is_retained = not old.is_retained(self.master.now_ms) or (new.mode >= old.mode and new.until_ms >= old.until_ms)
        return is_retained and new.is_held >= old.is_held

    def check_listings(self, listed):
        parts, rng = self.master.state.parts, self.rng
        tree = list_tree(parts, "/", "", 1000)[0]
        assert not any(HISTORY_MARK in status.path for status in tree)
        current = {path: it.inode for path, it, is_latest in listed if is_latest and not stamp_of(it).is_marker}
        regular = {f"/{it.path}": it.inode for it in tree if it.replication and not it.link}
        assert regular == {path: inode for path, inode in current.items() if not path.endswith("/")}
        assert [it[0] for it in listed] == sorted(it[0] for it in listed)
        for _, group in groupby(listed, lambda it: it[0]):
            assert all(stamp_of(a[1]).time_us > stamp_of(b[1]).time_us and not b[2] for a, b in pairwise(group))
        prefix, start = (self.path()[1 : rng.randrange(16)] for _ in range(2))
        delimiter = rng.choice(["", "/", "-"])
        wanted = [it for it in listed if it[0][1:].startswith(prefix) and it[0][1:] >= start]
        common = [common_prefix(it[0][1:], prefix, delimiter) for it in wanted]
        expected = [it for it, found in zip(wanted, common, strict=True) if not found], sorted({*common} - {""})
        assert self.master.listing(prefix=prefix, start=start, delimiter=delimiter, limit=rng.randint(1, 4)) == expected


@pytest.mark.long
@pytest.mark.guarantee("A version keeps its bytes")
@pytest.mark.guarantee("A locked version cannot be removed")
@pytest.mark.usefixtures("tiny_steps", "tiny_pages")
@pytest.mark.parametrize("seed", sampled(range(int(os.environ.get("SEEDS", "40"))), range(2)))
def test_no_command_loses_a_version_or_weakens_a_lock(seed):
    history = History(seed)
    history.check()
    for _ in range(60):
        history.master.now_ms += history.rng.choice([0] * 10 + [1, 1000, 61_000, m.DAY_MS // 2])
        for _ in range(history.rng.randint(1, 3)):  # the later ones can meet an unfinished sweep or restore
            history.act()
        history.check()
    assert len(+history.accepted) >= 10
