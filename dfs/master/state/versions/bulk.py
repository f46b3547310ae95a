"""A fast path for sweeps: apply the rule to many files of one directory, and resolve that directory only once.

The results are exactly those of `Keeper`, which takes three times as long because it resolves each path many times.
"""

from dfs.master.state.content import extents
from dfs.master.state.tree.namespace import ResolvedPath
from dfs.master.state.tree.nodes import Directory, File
from dfs.master.state.versions import rule
from dfs.master.state.versions.history import Name, as_regular
from dfs.master.state.versions.keeper import MARKER, Keeper, time_after
from dfs.master.state.versions.spans import NO_ORIGIN, with_origin
from dfs.net.attributes import with_stamp
from dfs.net.messages import VersioningState
from dfs.net.stamps import NULL_ID, Stamp, entry_name, is_temporary, null_stamp, stored_stamp


class BulkKeeper:
    """Handles the regular files of the directory `path` within one command."""

    def __init__(self, keeper: Keeper, path: str) -> None:
        self.path, self._keeper, self._namespace = path, keeper, keeper.namespace
        self._root = root = keeper.roots.governing(path)
        self._settings = keeper.settings(root)
        self._is_enabled = self._namespace.has_timelines and self._settings.state is VersioningState.ENABLED
        self._began_us = keeper.timelines.began_us(root) if root and self._is_enabled else 0
        self._directory = keeper.name(path)
        self._chain: list[Directory] = []  # from the root to the directory that is changed, once it is unshared
        self._place = keeper.roots.in_history(path) if root else ""
        self._stamp = Stamp(keeper.now_us, lock=rule.default_lock(self._settings.retention, keeper.now_us // 1000))

    def accepts(self, path: str, file: File) -> bool:
        return self._is_enabled and file.attributes.is_regular and not is_temporary(path, self._root or "")

    def record_departure(self, name: str, file: File) -> None:
        """Do what `Keeper.displace` and `Keeper.record_absence` do."""
        namespace, now_us, place = self._namespace, self._keeper.now_us, f"{self._place}/{name}"
        if self._chain:
            past = self._chain[-1].entries.own(name, namespace.sharing.clone)
            resolved = ResolvedPath(place, self._chain.copy(), (), name, past)
        else:
            resolved = namespace.force(place, parents=True)
        chain, missing = resolved.chain, (*resolved.missing, name)
        if (past := resolved.node) is not None:
            assert isinstance(past, Directory), "the history of a name is a file"
            namespace.sharing.unshare_now(past)
            chain, missing = [*chain, past], ()
        old = Name(None, past)
        if (stamp := stored_stamp(file.attributes.xattrs)) is None:
            stamp = null_stamp(min(file.mtime_us, self._began_us), file.ctime_us)
        is_null = stamp.is_null and old.find_old(NULL_ID) is None
        stamp = Stamp(time_after(old, stamp.time_us), stamp.written, is_null, False, stamp.lock, stamp.since_us)
        copy = namespace.sharing.clone_file(file)
        copy.inode, copy.link_count, copy.attributes = 0, 1, with_stamp(copy.attributes, stamp)
        namespace.link(_version_at(place, stamp, chain, missing), copy, now_us)
        self._chain = chain[:-1]
        if not isinstance(live := self._directory.live, Directory) or not as_regular(live.entries.get(name)):
            stamp = Stamp(max(now_us, stamp.time_us + 1), is_marker=True)
            marker = File(0, 0, now_us, now_us, with_stamp(MARKER, stamp), 0, extents.EMPTY)
            namespace.create_file(_version_at(place, stamp, chain, ()), marker, now_us)

    def record_arrival(self, name: str) -> None:
        """Do what `Keeper.stamp` does for a complete content."""
        namespace = self._namespace
        self._chain = self._chain or namespace.force(f"{self.path}/{name}", with_aliases=False).chain
        file = self._chain[-1].entries.own(name, namespace.sharing.clone)
        assert file is not None, "the file does not exist"
        past = self._directory.past and self._directory.past.entries.get(name)
        stamp = self._stamp
        if isinstance(past, Directory):
            stamp = stamp._replace(time_us=time_after(Name(None, past), stamp.time_us))
        file.attributes = with_origin(with_stamp(file.attributes, stamp), NO_ORIGIN)
        namespace.changes.append((0, "", file.inode))


def _version_at(place: str, stamp: Stamp, chain: list[Directory], missing: tuple[str, ...]) -> ResolvedPath:
    name = entry_name(stamp.version_id)
    return ResolvedPath(f"{place}/{name}", chain, missing, name, None)
