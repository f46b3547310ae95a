"""The handlers of the reads that stat, list and search the namespace."""

import dataclasses

from msgspec.structs import replace

from dfs.errors import RESOLVED_PATH, InvalidArgument, NotFound
from dfs.master.component import Component
from dfs.master.files.sealing.reports import TailReports
from dfs.master.raft_state import MasterState
from dfs.master.state.handlers.lock_commands import list_locks
from dfs.master.state.handlers.put_checks import check_put
from dfs.master.state.operations import effects, identities
from dfs.master.state.operations.declarations import read
from dfs.master.state.operations.lookups import LISTED, LISTED_LITERAL, LITERAL, follow
from dfs.master.state.operations.rights import (
    ANY,
    LIST,
    READ,
    WRITE,
    Need,
    Rights,
    need_to_put,
    on_path,
    on_root,
    to_read_tree,
)
from dfs.master.state.queries.confinement import EVERYTHING, Reach
from dfs.master.state.queries.differences import diff_directories, diff_file
from dfs.master.state.queries.listings import (
    list_directories,
    list_directory,
    list_quotas,
    list_snapshots,
    list_trash,
    list_tree,
    search_snapshots,
    stat_path,
)
from dfs.master.state.queries.mirrors import list_mirrors, list_origins
from dfs.master.state.queries.object_listing import list_objects
from dfs.master.state.queries.open_files import check_version, summarize_edits
from dfs.master.state.queries.past import list_past
from dfs.master.state.queries.version_listing import list_versioning, version_page
from dfs.net import messages as m
from dfs.net.parts import FileStatus


class NamespaceQueries:
    """Answers from the replicated state. Listings also count the unsealed bytes of files under record append."""

    def __init__(self, state: MasterState, tails: TailReports) -> None:
        self._state, self._tails = state, tails

    def component(self) -> Component:
        return Component(
            reads={
                m.Stat: self._stat,
                m.ListDirectory: self._list_directory,
                m.ListTree: self._list_tree,
                m.ListDirectories: self._list_directories,
                m.ListObjects: self._list_objects,
                m.ListVersions: self._list_versions,
                m.ListVersioning: self._list_versioning,
                m.ListPast: self._list_past,
                m.ListTrash: self._list_trash,
                m.ListSnapshots: self._list_snapshots,
                m.DiffDirectories: self._diff_directories,
                m.DiffFile: self._diff_file,
                m.ListOrigins: self._list_origins,
                m.ListMirrors: self._list_mirrors,
                m.ListQuotas: self._list_quotas,
                m.ListLocks: self._list_locks,
                m.CheckPut: self._check_put,
                m.CheckVersion: self._check_version,
                m.SummarizeEdits: self._summarize_edits,
            },
            key_reads={
                m.ListTrash: lambda key, query: Reach(self._state.parts, key.grants).list_trash(query),
                m.DiffDirectories: self._diff_directories_as_key,
            },
        )

    @read(
        m.Stat,
        paths={"path": follow(unless="is_itself", on_deleted=True, is_shallow=True)},
        rights=Rights(lambda it: [Need(READ if it.with_xattrs else ANY, it.path)], on_ancestors=lambda _: False),
        is_counted=True,
    )
    def _stat(self, query: m.Stat) -> m.Message:
        try:
            status = stat_path(self._state.parts, query.path, with_xattrs=query.with_xattrs)
        except NotFound as error:
            error.details[RESOLVED_PATH] = query.path
            raise
        return m.StatReply(status, is_open=self._state.parts.tails.at(query.path) is not None)

    @read(
        m.ListDirectory,
        paths={"path": follow(is_shallow=True)},
        rights=Rights(
            lambda it: [Need(LIST | READ if it.with_xattrs else LIST, it.path)], on_ancestors=lambda _: False
        ),
        is_counted=True,
    )
    def _list_directory(self, query: m.ListDirectory) -> m.Message:
        if not 1 <= query.limit <= m.LIST_LIMIT_MAX:
            raise InvalidArgument(f"listing limit must be between 1 and {m.LIST_LIMIT_MAX} entries, got {query.limit}")
        page = list_directory(self._state.parts, query.path, query.after, query.limit, with_xattrs=query.with_xattrs)
        return self._listing(query.path, *page)

    @read(
        m.ListTree,
        paths={"path": dataclasses.replace(LISTED, on_deleted=True)},
        rights=to_read_tree(LIST),
        is_counted=True,
    )
    def _list_tree(self, query: m.ListTree) -> m.Message:
        return self._listing(query.path, *list_tree(self._state.parts, query.path, query.after, query.limit))

    def _listing(self, path: str, entries: tuple[FileStatus, ...], has_more: bool) -> m.Message:
        self._state.parts.require_swept(path, (entry.path for entry in entries))
        return m.ListDirectoryReply(self._tails.with_tail_sizes(path, entries), has_more)

    @read(m.ListDirectories, paths={"path": LISTED}, rights=to_read_tree(LIST), is_counted=True)
    def _list_directories(self, query: m.ListDirectories) -> m.Message:
        return m.ListDirectoriesReply(*list_directories(self._state.parts, query.path, query.start))

    @read(
        m.ListObjects,
        paths={"path": LISTED_LITERAL},
        rights=Rights(
            lambda it: [Need(LIST, it.path)], on_ancestors=lambda it: it.delimiter != "/" or "/" in it.prefix
        ),
        is_counted=True,
    )
    def _list_objects(self, query: m.ListObjects) -> m.Message:
        page = list_objects(self._state.parts, query)
        self._state.parts.require_swept(query.path, (entry.path for entry in page.entries))
        if query.with_tails:
            return page
        return replace(page, entries=self._tails.with_tail_sizes(query.path, page.entries))

    @read(m.ListVersions, paths={"path": LISTED_LITERAL}, rights=on_path(LIST), is_counted=True)
    def _list_versions(self, query: m.ListVersions) -> m.Message:
        reply, keys = version_page(self._state.parts, query)
        self._state.parts.require_swept(query.path, keys)
        return reply

    @read(
        m.ListVersioning,
        paths={"path": follow(is_shallow=True)},
        rights=Rights(lambda it: [Need(ANY if it.is_effective else LIST, it.path)]),
        is_counted=False,
    )
    def _list_versioning(self, query: m.ListVersioning) -> m.Message:
        return list_versioning(self._state.parts, query)

    @read(m.ListPast, paths={"path": LITERAL}, rights=on_path(LIST | READ), is_counted=True)
    def _list_past(self, query: m.ListPast) -> m.Message:
        self._state.parts.require_settled(query.path)
        return list_past(self._state.parts, query)

    @read(
        m.ListTrash,
        paths={},
        # a query for the newest entry precedes an undelete
        rights=Rights(lambda it: [Need(WRITE if it.newest_of else LIST)]),
        is_counted=True,
    )
    def _list_trash(self, query: m.ListTrash) -> m.Message:
        if query.newest_of or query.containing:
            return Reach(self._state.parts, EVERYTHING).list_trash(query)
        return m.ListTrashReply(*list_trash(self._state.parts, query.after, m.LIST_LIMIT_MAX))

    @read(m.ListSnapshots, paths={"path": follow(is_shallow="inner")}, rights=on_path(LIST), is_counted=True)
    def _list_snapshots(self, query: m.ListSnapshots) -> m.Message:
        if query.inner:
            return search_snapshots(self._state.parts, query)
        return m.ListSnapshotsReply(
            *list_snapshots(self._state.parts, query.path, (query.after_directory, query.after_name))
        )

    @read(
        m.DiffDirectories,
        paths={"old": follow(), "new": follow()},
        rights=Rights(lambda it: [Need(LIST, it.old), Need(LIST, it.new)]),
        is_counted=True,
    )
    def _diff_directories(self, query: m.DiffDirectories) -> m.Message:
        return diff_directories(self._state.parts, query)

    def _diff_directories_as_key(self, key: m.KeyRecord, query: m.DiffDirectories) -> m.Message:
        """Inside a versioned directory, the origin of a file can name a path that the key must not see."""
        tops = (self._state.parts.versioned.above(path) for path in (query.old, query.new))
        is_inside = any(top is not None and not key.grants.rights_at(top) & LIST for top in tops)
        return self._diff_directories(replace(query, with_versions=False) if is_inside else query)

    @read(
        m.DiffFile,
        paths={"old": follow(), "new": follow()},
        rights=Rights(lambda it: [Need(READ, it.old), Need(READ, it.new)]),
        is_counted=True,
    )
    def _diff_file(self, query: m.DiffFile) -> m.Message:
        return diff_file(self._state.parts, query)

    @read(m.ListOrigins, paths={"path": follow(is_shallow=True)}, rights=on_path(LIST), is_counted=False)
    def _list_origins(self, query: m.ListOrigins) -> m.Message:
        return list_origins(self._state.parts, query)

    @read(m.ListMirrors, paths={"path": follow(is_shallow=True)}, rights=on_path(LIST), is_counted=False)
    def _list_mirrors(self, query: m.ListMirrors) -> m.Message:
        return list_mirrors(self._state.parts, query)

    @read(
        m.ListQuotas,
        paths={"path": follow(is_shallow="is_effective")},
        rights=Rights(lambda it: [Need(ANY if it.is_effective else LIST, it.path)]),
        is_counted=True,
    )
    def _list_quotas(self, query: m.ListQuotas) -> m.Message:
        return m.ListQuotasReply(
            *list_quotas(self._state.parts, query.path, query.after, is_effective=query.is_effective)
        )

    @read(m.ListLocks, paths={}, rights=on_root(ANY, confine=identities.own_holder), is_counted=True)
    def _list_locks(self, query: m.ListLocks) -> m.Message:
        return list_locks(self._state.parts, query)

    @read(
        m.CheckPut,
        paths={"path": LITERAL},
        rights=Rights(
            lambda it: [need_to_put(it.path, it.overwrite or it.version > 0, effects.creates_or_replaces_own_part)]
        ),
        is_counted=True,
    )
    def _check_put(self, query: m.CheckPut) -> m.Message:
        return check_put(self._state.parts, query)

    @read(m.CheckVersion, paths={}, rights=on_root(READ), is_counted=True)
    def _check_version(self, query: m.CheckVersion) -> m.Message:
        return check_version(self._state.parts, query)

    @read(m.SummarizeEdits, paths={"path": follow(on_deleted=True)}, rights=on_path(READ), is_counted=True)
    def _summarize_edits(self, query: m.SummarizeEdits) -> m.Message:
        return summarize_edits(self._state.parts, query)
