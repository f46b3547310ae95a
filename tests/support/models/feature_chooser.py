"""Random commands for object trees, tree steps, compaction, snapshot schedules and access keys (feature level 3)."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from dfs.master.raft_state import MasterState
from dfs.master.state.content.extents import HOLE
from dfs.master.state.handlers.relocation import ChunkRange, RelocatedExtents, RelocateExtents, SurveyedHolder
from dfs.master.state.handlers.schedule_commands import RunSchedule, due_schedules
from dfs.master.state.levels import LEVEL_ENABLED_KEYS
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net import parts
from dfs.net.security.caller import NODE, Caller
from dfs.paths import join
from dfs.rules.feature_level import LEVEL_ENDED_LINKS, LEVEL_GRANTS
from dfs.rules.ids import ChunkHandle
from tests.support.models.naive_state import NaiveFile
from tests.support.models.state_commands import NAMES, SERVERS, Chooser

Make = Callable[[parts.CallId], m.Message] | m.Message
HOUR_MS = 3_600_000


class FeatureChooser:
    """Generates commands for the tree that `base` sees. Pass each reply to `observe`, so that work is continued."""

    def __init__(self, base: Chooser, state: MasterState) -> None:
        self.base, self.rng, self.state = base, base.rng, state
        self._next_step: m.CopyStep | m.SetReplicationStep | m.RaiseRetainedStep | None = None
        self._planned: RelocateExtents | None = None  # proposed later, so that it races with other commands

    def command(self) -> Make:
        kinds = [self.objects, self.objects, self.objects, self.tree_step, self.relocation, self.relocation]
        return self.rng.choice([*kinds, self.kept_write, self.snapshot, self.snapshot, self.schedule, self.key])()

    def observe(self, command: m.Message, reply: m.Message) -> None:
        if isinstance(reply, m.TreeStepReply):
            assert isinstance(command, m.CopyStep | m.SetReplicationStep | m.RaiseRetainedStep)
            self._next_step = replace(command, after=reply.after) if reply.has_more else None
            if isinstance(reply, m.CopyStepReply) and reply.linked:  # earlier than a client would, and as one group
                self._next_step = replace(command, links=(tuple(path for _, path in reply.linked),))
        elif isinstance(reply, RelocatedExtents) and len(command.holders) > 1 and self.rng.random() < 0.5:
            self._planned = replace(command, is_new=command.is_new and not reply.changed, holders=self._holders())

    def caller(self) -> Caller:
        """Return the node, or an access key, which may be revoked or have an old generation."""
        keys = [key for key in self.state.parts.keys if key.state is m.KeyState.ACTIVE or self.rng.random() < 0.05]
        if not keys or self.rng.random() < 0.85:
            return NODE
        key = self.rng.choice(keys)
        return Caller(key.key_id, key.generation - (self.rng.random() < 0.05))

    def _files(self) -> dict[str, NaiveFile]:
        """Return the files with content by path, including those in snapshots."""
        model = self.base.model
        nodes: dict[str, Any] = dict(model.tree)
        for directory, snapshots in model.snapshots.items():
            for name, snapshot in snapshots.items():
                root = join(join(directory, ".snapshot"), name)
                nodes.update({root + path: node for path, node in snapshot.tree.items()})
        return {path: node for path, node in nodes.items() if isinstance(node, NaiveFile) and node.size}

    def _directory(self) -> str:
        tree = self.base.model.tree
        if self.rng.random() < 0.1:
            return self.base.path()
        directories = [path for path, node in tree.items() if not isinstance(node, NaiveFile)]
        return self.rng.choice(directories + directories[1:] * 3)  # the root is first

    def _named(self) -> str:
        """Return a path that is usually not addressed by inode, which object requests refuse."""
        return self.base.path() if self.rng.random() < 0.1 else self.rng.choice(list(self.base.model.tree))

    def _fresh(self) -> str:
        return join(self._directory() or "/", self.rng.choice([*NAMES, "d", "e", "f"]))

    def snapshot(self) -> Make:
        """Generate a snapshot or a restore that is valid more often than those of `base`."""
        rng, snapshots = self.rng, self.base.model.snapshots
        if not snapshots or rng.random() < 0.5:
            directory = self._directory()
            return lambda call: m.CreateSnapshot(call, directory, rng.choice("stu"))
        path = rng.choice(list(snapshots))
        name = rng.choice(list(snapshots[path]))
        inner = rng.choice(["", self.base.inner(path, name)])
        return lambda call: m.RestoreSnapshot(call, path, name, inner)

    def objects(self) -> Make:
        rng, base, tree = self.rng, self.base, self.base.model.tree
        path = rng.choice([self._named(), self._fresh(), join(self._fresh(), rng.choice(NAMES))])
        depth = rng.choice([0] * 8 + [1, 1, 1, 2, -1])
        new = rng.choice([None, None, base.new_attributes()])
        x, version = rng.random() < 0.8, rng.choice([0] * 20 + base.expected)
        chunks, extents = base.chunks_and_extents()
        ranges, removed = self._ranges(), self._directory() if rng.random() < 0.3 else ""
        entries = tuple(
            m.DeletedEntry(known, 0, not isinstance(tree.get(known), NaiveFile) or rng.random() < 0.1)
            for known in (self._named() for _ in range(rng.randint(1, 3)))
        )
        return rng.choice(
            [
                lambda call: m.ComposeFile(call, path, depth, ranges, rng.randrange(4), x, new, version, removed),
                lambda call: m.ComposeFile(call, path, 0, ranges, 0, True),
                lambda call: m.PutDirectory(call, path, depth, x, new),
                lambda call: m.CommitFile(call, path, chunks, extents, 2, x, True, 0, new, version, depth),
                lambda call: m.CommitFile(call, path, chunks, extents, 2, True, True, root_depth=0),
                lambda call: m.DeleteMany(call, entries, depth, base.flag()),
            ]
        )

    def _ranges(self) -> tuple[m.FileRange, ...]:
        rng, files = self.rng, self._files()
        ranges = [m.FileRange(self.base.path(), rng.choice([0, 1]), 0, 1)] if rng.random() < 0.1 else []
        for path in rng.choices(list(files), k=rng.randint(1, 3)) if files else ():
            offset = rng.choice([0, rng.randrange(files[path].size)])
            rest = min(150, files[path].size - offset)  # otherwise sizes grow exponentially
            ranges.append(m.FileRange(path, 0, offset, rng.choice([rest, rng.randint(0, rest)])))
        return tuple(ranges)

    def kept_write(self) -> Make:
        """Generate a write that keeps some of the file's bytes, possibly beyond its end."""
        rng, (chunks, extents) = self.rng, self.base.chunks_and_extents()
        path, offset = rng.choice(list(self._files()) or ["/"]), rng.randrange(9)
        written = (*extents[:1], parts.NewExtent(parts.KEPT_NUMBER, 0, rng.randint(1, 20)), *extents[1:])
        return lambda call: m.WriteRange(call, path, offset, chunks, written)

    def tree_step(self) -> Make:
        rng, begun = self.rng, self._next_step
        if begun is not None and rng.random() < 0.8:
            return lambda call: replace(begun, call=call)
        source, target, goal = self._directory(), self._fresh(), rng.choice([1, 2, 3, 4, 0])
        snapshots = [
            join(join(path, ".snapshot"), name) for path, names in self.base.model.snapshots.items() for name in names
        ]
        if snapshots and rng.random() < 0.3:
            source = rng.choice(snapshots)
        inode, after = rng.choice(self.base.expected), rng.choice(NAMES) if rng.random() < 0.15 else ""
        if self.state.level >= 6 and rng.random() < 0.4:
            path = rng.choice(["/", "/", source, rng.choice(list(self._files()) or ["/"])])
            return lambda call: m.RaiseRetainedStep(call, path, rng.choice([goal, 3]))
        if self.base.flag():
            preserve = self.state.level >= 6 and self.base.flag()
            return lambda call: m.CopyStep(call, source, target, inode, after, preserve)
        return lambda call: m.SetReplicationStep(call, source, goal, inode, after)

    def relocation(self) -> Make:
        planned, self._planned = self._planned or self._plan(), self._plan() if self.base.flag() else None
        return planned or self.objects()

    def _plan(self) -> RelocateExtents | None:
        """Survey the state as the compactor does, and copy some of the bytes that a file uses."""
        rng, files = self.rng, self._files()
        used = [extent for extent in files[rng.choice(list(files))].extents if extent[0] != HOLE] if files else []
        copied: set[tuple[ChunkHandle, int]] = set()
        sources = []
        for handle, offset, length in used[rng.choice([0, 0, 1]) :][:6]:
            skipped = rng.choice([0, 0, rng.randrange(length)])
            places = {(handle, place) for place in range(offset + skipped, offset + length)}
            if not places & copied:
                copied |= places
                sources.append(ChunkRange(handle, offset + skipped, length - skipped))
        if not sources:
            return None
        handle = ChunkHandle(self.base.next_number.to_bytes(16, "big"))
        self.base.next_number += 1
        chunk = parts.NewChunk(handle, len(copied), handle[15] * 7, tuple(SERVERS[:2]))
        return RelocateExtents(chunk, True, tuple(sources), self._holders())

    def _holders(self) -> tuple[SurveyedHolder, ...]:
        rng, holders = self.rng, []
        for path, file in self._files().items():
            if rng.random() < 0.8:
                status, middle = stat_path(self.state.parts, path), rng.randrange(file.size)
                ranges = rng.choice([((0, file.size),), ((0, middle), (middle, file.size)), ((middle, file.size + 1),)])
                holders.append(
                    SurveyedHolder(status.inode, path if "/.snapshot/" in path else "", status.ctime_us, ranges)
                )
        return tuple(holders)

    def schedule(self) -> Make:
        rng, path = self.rng, self._directory()
        due = list(due_schedules(self.state.parts, self.state.parts.clock_ms + HOUR_MS))
        if due and rng.random() < 0.75:
            return rng.choice(due) if rng.random() < 0.9 else RunSchedule(rng.choice(due).inode, "hourly", path)
        keeps = rng.choice([1, 1, 2, 0]), rng.choice([-1, -1, 0, 1]), rng.choice([-1] * 9 + [-2])
        return lambda call: m.SetSchedule(call, path, *keeps)

    def key(self) -> Make:
        rng, name = self.rng, self.rng.choice(["alice", "bob"])
        path = rng.choice(["/", "/", self._directory(), self._fresh()])
        rights = rng.choice([sum(~m.KeyRights.GOVERN)] * 3 + [rng.randrange(16)])
        key_id, owner = rng.randbytes(16), rng.choice([None, (5, 6)])
        if not self.state.parts.keys.has_name(name):
            return lambda call: m.CreateKey(call, key_id, name, path, rights, owner=owner)
        if self.state.level >= LEVEL_ENDED_LINKS and rng.random() < 0.2:
            ender = rng.choice([b"", self.state.parts.keys.named(name).key_id])
            expires_ms = self.state.parts.calendar_ms + HOUR_MS
            link_id = rng.randbytes(16)
            return lambda call: m.EndShareLink(call, link_id, expires_ms, ender)
        if self.state.level >= LEVEL_GRANTS and rng.random() < 0.6:
            granted, groups = rng.choice([*self.state.parts.keys.named(name).grants]).path, rng.choice([None, (7,)])
            if rng.random() < 0.3:
                return lambda call: m.RemoveGrant(call, name, granted)
            return lambda call: m.SetGrant(call, name, path, rights, groups)
        last = m.EnableKey if self.state.level >= LEVEL_ENABLED_KEYS else m.RevokeKey  # no leader proposes it earlier
        kind = rng.choice([m.RotateKey, m.RotateKey, m.RevokeKey, last])
        return lambda call: kind(call, name)
