"""A replicated state with calls for file versions."""

from dfs.master.state.file_extents import extents_in
from dfs.master.state.queries.version_listing import list_versions
from dfs.net import messages as m
from dfs.net.stamps import stamp_of, version_path
from dfs.paths import at_inode
from tests.support.in_process.single_master import Master

ENABLED, SUSPENDED, OFF = m.VersioningState.ENABLED, m.VersioningState.SUSPENDED, m.VersioningState.OFF


class VersionedMaster(Master):
    def content(self, size):
        """Return a chunk that was allocated now, so that the clock can advance by days."""
        (chunk,), extents = super().content(size)
        handle = chunk.handle[6:] + self.now_ms.to_bytes(6, "big")
        return (type(chunk)(handle, size, chunk.crc, chunk.servers),), extents

    def enable(self, path, **settings):
        self.do(m.MakeDirectory, path, True)
        return self.do(m.SetVersioning, path, ENABLED, **settings)

    def write(self, path, size):
        """Write a file in place, as a mount does."""
        status = self.do(m.CreateFile, path, parents=True)
        return self.do(m.CommitFile, at_inode(status.inode), *self.content(size), 1, version=status.version)

    def listing(self, **options):
        """Return the (path, status, is latest) of all versions, and the common prefixes."""
        self.settle()
        found, prefixes, start, after_id = [], [], options.pop("start", ""), ""
        while start is not None:
            page = list_versions(self.state.parts, m.ListVersions("/", 0, start=start, after_id=after_id, **options))
            found += [(f"/{it.path}", it, is_latest) for it, is_latest in zip(page.entries, page.latest, strict=True)]
            prefixes += page.prefixes
            start, after_id = page.next, page.after_id
        return found, prefixes

    def statuses(self, path):
        return [status for _, status, _ in self.listing(prefix=path[1:], is_exact=True)[0]]

    def sizes(self, path):
        """Return the size of each version, newest first, or None for a delete marker."""
        return [None if stamp_of(status).is_marker else status.size for status in self.statuses(path)]

    def ids(self, path):
        return [stamp_of(status).version_id for status in self.statuses(path)]

    def bytes_of(self, path, version_id):
        """Return the chunk and offset of each byte of a version."""
        file = self.state.parts.find(version_path(path, version_id))
        extents = (extent for _, extent in extents_in(self.state.parts.chunks, file))
        return [(it.handle, any(it.handle) and it[1] + index) for it in extents for index in range(it.length)]

    def delete_version(self, path, version_id="", **options):
        """Return the error code, or None."""
        reply = self.do(m.DeleteVersions, (m.DeletedVersion(path, version_id=version_id),), 0, **options)
        return reply.failures[0].code if reply.failures else None
