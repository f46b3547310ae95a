"""The batch operations of `MemoryClient`."""

from collections.abc import Callable, Iterable, Iterator, Sequence

from dfs import paths
from dfs.client.calls.attributes import kept_time_us
from dfs.client.packs import PackEvents, PackItem
from dfs.client.repacking import RepackReport
from dfs.client.unpacking import UnpackEvents, UnpackItem
from dfs.errors import DfsError, IsADirectory
from dfs.net.messages import LocateManyReply
from dfs.net.parts import FileStatus, Kind, LocatedFile, NewExtent
from dfs.system import presence

PAGE = 3  # entries per page; few, so that tests get several pages


class MemoryPacking:
    """Mixin that adds `put_many`, `get_many`, `read_many`, `locate_many` and `repack` to `MemoryClient`."""

    put: Callable[..., FileStatus]
    get: Callable[..., FileStatus]
    read: Callable[..., Iterator[memoryview]]
    stat: Callable[[str], FileStatus]
    walk: Callable[[str], Iterator[tuple[str, FileStatus]]]

    repacked = RepackReport(0, 0, 0, 0)  # the result that `repack` returns

    def repack(self, path: str) -> RepackReport:
        self.stat(path)
        return self.repacked

    def put_many(
        self,
        items: Iterable[PackItem],
        events: PackEvents,
        *,
        overwrite: bool = False,
        parents: bool = False,
        replication: int | None = None,
        keeps_time: bool = False,
    ) -> None:
        for item in items:
            try:
                if presence.is_dir(item.source):
                    raise IsADirectory(f"{item.source} is a directory")
                mtime_ms = kept_time_us(item.source.stat().st_mtime_ns) // 1000 if keeps_time else 0
                status = self.put(
                    item.source,
                    item.path,
                    overwrite=overwrite,
                    parents=parents,
                    replication=replication,
                    mtime_ms=mtime_ms,
                )
            except DfsError as error:
                events.failed(item, error)
            else:
                events.stored(item, status.size)

    def locate_many(self, path: str) -> Iterator[LocateManyReply]:
        root = paths.normalise(path)
        self.stat(root)
        page: list[LocatedFile] = []
        for full, status in self.walk(root):
            relative = full[len(root) :].lstrip("/")
            extents = (NewExtent(0, 0, status.size),) if status.kind is Kind.FILE and status.size else ()
            page.append(
                LocatedFile(
                    relative, status.kind, status.size, status.mtime_ms, status.version, status.replication, extents
                )
            )
            if len(page) == PAGE:
                yield LocateManyReply(tuple(page), (), (), has_more=True)
                page = []
        yield LocateManyReply(tuple(page), (), (), has_more=False)

    def _locate_files(self, _batch: Sequence[str]) -> LocateManyReply:
        """Locate none of the files, so that the caller reads them individually."""
        return LocateManyReply((), (), (), has_more=False)

    def read_many(self, files: Iterable[str]) -> Iterator[tuple[str, bytes]]:
        return ((path, b"".join(self.read(path))) for path in files)

    def get_many(
        self, pages: Iterable[tuple[LocateManyReply, list[UnpackItem]]], events: UnpackEvents, *, overwrite: bool = True
    ) -> None:
        for _, items in pages:
            for item in items:
                try:
                    self.get(item.path, item.target, overwrite=overwrite)
                except DfsError as error:
                    events.failed(item, error)
                else:
                    events.fetched(item)
