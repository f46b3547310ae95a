"""The cluster side of a sync: listings and attributes, read many directories at a time."""

import contextlib
import stat
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.client.batch_reads import located_pages
from dfs.client.parallel import begin
from dfs.errors import AccessDenied, LinkLoop, NotADirectory, NotFound, Unsupported
from dfs.net.messages import ListDirectoriesReply
from dfs.net.parts import FileStatus, Kind, ListedDirectory
from dfs.sync.attributes import Attributes, Preserve
from dfs.sync.plan import DIRECTORY, EPOCH_MS, SPECIAL_SIZE, CompactListing, Entry, Listing, Type, special_entry
from dfs.sync.xattrs import remote_xattrs

SUBTREE_ENTRIES_MAX: Final = 20_000  # the largest subtree whose attributes are read in one walk
ENTRIES_PER_REQUEST: Final = 50  # a walk reads this many in the time of one request


class RemoteTree:
    """Lists cluster directories by relative path. Each request fetches a page of many directories, ahead of use.

    This is fastest in the depth-first order of `plan_tree`; skipping a page costs one more request. `fetch` returns the
    page that starts at a path. `list_one` lists a directory that no page describes fully; its second argument says
    whether the directory may contain files that are open for record append.
    """

    def __init__(self, fetch: Callable[[str], ListDirectoriesReply], list_one: Callable[[str, bool], Listing]) -> None:
        self._fetch = fetch
        self._list_one = list_one
        self._page: dict[str, ListedDirectory] = {}
        self._next: Future[ListDirectoriesReply] | None = None

    def __call__(self, path: str) -> Listing:
        """Return the listing of a directory; raise `DfsError` on failure."""
        try:
            if path not in self._page and self._next is not None:
                following, self._next = self._next, None  # a failed prefetch is not reused
                self._set_page(following.result())
            if path not in self._page:  # the first request, or the caller skipped the prefetched page
                self._set_page(self._fetch(path))
        except NotFound, NotADirectory, Unsupported:  # `MemoryClient` has no pages
            self._next = None
        except AccessDenied:  # an access key may lack the list right in only one grant of the tree
            return self._list_one(path, True)
        found = self._page.pop(path, None)
        if found is None or found.is_long or b"" in found.links:  # a page does not give the type of a special file
            return self._list_one(path, found is not None and found.is_long)
        return listing_from_columns(found)

    def _set_page(self, page: ListDirectoriesReply) -> None:
        self._page, self._next = {directory.path: directory for directory in page.directories}, None
        if page.next:
            following: Future[ListDirectoriesReply] = Future()
            begin(threading.Thread(target=self._prefetch, args=(page.next, following), daemon=True))
            self._next = following

    def _prefetch(self, start: str, future: Future[ListDirectoriesReply]) -> None:
        try:
            future.set_result(self._fetch(start))
        except Exception as error:  # noqa: BLE001 - raised in the thread that needs this page
            future.set_exception(error)


def listing_from_columns(directory: ListedDirectory) -> CompactListing:
    """Convert a directory from the columnar form in which the masters send it to a sync listing."""
    names = paths.encode_name(directory.names.decode()).split(b"\0")[1:]
    stats = dict(zip(names, zip(directory.sizes, directory.times_ms, strict=True), strict=True))
    special: dict[bytes, Entry] = {}
    if directory.links:
        links = iter(directory.links)
        special = {
            name: Entry(Type.LINK, link=paths.decode_name(next(links)))
            for name, (size, _) in stats.items()
            if size == SPECIAL_SIZE
        }
    return CompactListing(stats, special, directory.undated)


def list_directory(client: DfsClient, directory: str, *, may_have_appends: bool, with_inodes: bool = False) -> Listing:
    """List one directory of the cluster.

    The file sizes in the masters' listing lag a few seconds behind record appends. With `may_have_appends`, the exact
    sizes are fetched.
    """
    statuses = {status.path: status for status in client.list(directory)}
    names = [name for name, status in statuses.items() if stat.S_ISREG(status.mode)] if may_have_appends else []
    for _, page in located_pages(client._locate_files, (paths.join(directory, name) for name in names)):
        for file in page.files:
            name = paths.basename(file.path)
            if file.is_partial or file.version != statuses[name].version:  # the tail is open, or was just sealed
                with contextlib.suppress(NotFound):
                    statuses[name] = client.stat(file.path)
    return {name: remote_entry(status, with_inode=with_inodes) for name, status in statuses.items()}


def remote_entry(status: FileStatus, *, with_inode: bool = False) -> Entry:
    """Convert a cluster file's status to an entry of a sync listing.

    A file that still has its creation time and its first revision was uploaded without its modification time.
    """
    if status.kind is Kind.DIRECTORY:
        return DIRECTORY
    inode = status.inode if with_inode and status.link_count > 1 else 0
    if status.mode and not stat.S_ISREG(status.mode):
        return special_entry(status.mode, paths.decode_name(status.link), inode)
    has_upload_time = status.mode and status.mtime_us == status.ctime_us and status.version == status.inode
    return Entry(Type.FILE, status.size, status.mtime_ms or EPOCH_MS, has_content_time=not has_upload_time, inode=inode)


def remote_attributes(status: FileStatus, preserve: Preserve) -> Attributes:
    times, xattrs = (status.mtime_us, status.mtime_rest_ns), remote_xattrs(status, preserve)
    return Attributes(status.mode, status.uid, status.gid, *times, status.link_count, xattrs, status.size)


class RemoteAttributes:
    """List the attributes in a cluster directory by relative path.

    A small subtree is read in one walk and cached, which saves a request per directory when the caller goes depth
    first. Larger ones are not, since the caller may exclude most of them. A walk has the ACLs, but not
    the other extended attributes.
    """

    def __init__(self, client: DfsClient, root: str, preserve: Preserve) -> None:
        self._client = client
        self._preserve = preserve
        self._root = root
        self._small_subtrees: set[str] = set()
        self._cached: dict[str, dict[str, Attributes]] = {}

    def __call__(self, path: str) -> dict[str, Attributes]:
        directory = paths.join(self._root, path) if path else self._root
        if directory in self._small_subtrees:
            self._small_subtrees.remove(directory)
            cached: dict[str, dict[str, Attributes]] = {directory: {}}
            with contextlib.suppress(AccessDenied):  # each directory reports its own error
                for child, status in self._client.walk(directory):
                    attributes = remote_attributes(status, self._preserve)
                    cached.setdefault(paths.parent(child), {})[paths.basename(child)] = attributes
                    if status.kind is Kind.DIRECTORY:
                        cached[child] = {}
                self._cached = cached
        if directory in self._cached:
            return self._cached.pop(directory)
        found = {}
        for status in self._client.list(directory, with_xattrs=self._preserve.xattrs):
            found[status.path] = remote_attributes(status, self._preserve)
            is_small = status.directory_count and status.directory_count + status.file_count <= SUBTREE_ENTRIES_MAX
            if is_small and not self._preserve.xattrs:
                self._small_subtrees.add(paths.join(directory, status.path))
        return found


class DirectoryModes:
    """Returns the modes of the directories that a download creates, which it does depth first."""

    def __init__(self, client: DfsClient, *, may_walk: bool) -> None:
        """Without `may_walk`, each costs a request. A walk would also read the subtrees that rules exclude."""
        self._client, self._may_walk = client, may_walk
        self._cached: dict[str, int] = {}

    def __call__(self, directory: str) -> int:
        if directory in self._cached:
            return self._cached.pop(directory)
        status = self._client.stat(directory)
        entry_count = status.directory_count + status.file_count
        entries_max = min(SUBTREE_ENTRIES_MAX, ENTRIES_PER_REQUEST * (status.directory_count - 1))
        if self._may_walk and 0 < entry_count <= entries_max:
            with contextlib.suppress(NotFound, NotADirectory, AccessDenied):  # each directory reports its own error
                entries = self._client.walk(directory)
                self._cached = {path: it.mode for path, it in entries if it.kind is Kind.DIRECTORY}
        return status.mode


def leads_to_directory(client: DfsClient, link: str) -> bool:
    """Return whether a symbolic link leads to a directory that the client may see."""
    try:
        return client.stat(link).kind is Kind.DIRECTORY
    except NotFound, NotADirectory, LinkLoop, AccessDenied:
        return False
