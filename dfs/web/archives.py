"""The download of a directory, or of selected entries, as a streamed ZIP archive that is complete or unreadable.

Symbolic links are stored, and never followed. That also holds if an entry becomes a link during the download.

Each file is one complete version. A live directory is listed again at the end for new paths, so a moved file can appear
under both names, or be missing if it moves during both listings. Holes become zeros, and each hard link is a full copy.
Large listings spill to `TMPDIR`, which must be writable.
"""

import secrets
import stat
import tempfile
from collections.abc import Generator, Iterator, Sequence
from typing import Final

import msgspec

from dfs import paths
from dfs.client import DfsClient, DfsFile
from dfs.client.calls.attributes import normalized_status
from dfs.client.filesystem import many_reader
from dfs.client.status import resolved_status
from dfs.client.versioning.lookup import entry_at
from dfs.documents import Json
from dfs.errors import AccessDenied, Conflict, DfsError, LimitExceeded, NotADirectory
from dfs.http.messages import Request, Response
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.rules.grouping import filled
from dfs.rules.partial_names import is_in_unfinished
from dfs.rules.small_data import PACKED_FILE_SIZE_MAX
from dfs.web.calls import Call, read_json
from dfs.web.downloads import attachment_headers, read_pieces
from dfs.web.errors import WebError, bad_request
from dfs.web.sessions import Session
from dfs.web.zip_format import Member, ZipEncoder, failure_trailer

BATCH_SIZE: Final = 4 * 1024 * 1024  # bytes of small files that are read together
SPOOL_MEMORY_SIZE: Final = 4 * 1024 * 1024  # bytes of a central directory or listing; more goes to a temporary file
SELECTION_MAX: Final = 10_000  # names, which the session keeps in memory
SELECTION_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes of these names as JSON
CHECKED_NAMES_MAX: Final = 1000  # of a selection, before its download; each takes a request to the masters
_RIGHTS: Final = m.KeyRights.READ | m.KeyRights.LIST


def select(call: Call) -> Json:
    """Store names of the directory `path`, which are too many for a URL, and return their ID for `download`.

    A session keeps only its latest selection, because the page starts the download at once, unless names are `missing`.
    """
    names = sorted(read_json(call.request, set[str], SELECTION_SIZE_MAX))
    if not 0 < len(names) <= SELECTION_MAX:
        raise bad_request(f"a selection must have 1 to {SELECTION_MAX:,} entries")
    for name in names:
        paths.check_name(name)
    root = resolved_status(call.client, call.path)
    check_readable(call.client, root)
    missing = [name for name in names[:CHECKED_NAMES_MAX] if not entry_at(call.client, paths.join(root.path, name))]
    call.session.selection = (selection_id := secrets.token_hex(8)), names
    return {"selection": selection_id, "missing": missing}


def download(call: Call) -> Response:
    selection_id, names = call.session.selection if "selection" in call.query else (None, ())
    if selection_id != call.query.get("selection"):
        raise WebError(404, "not_found", "the selection is no longer stored; select the entries again")
    return send_archive(call.request, call.session, resolved_status(call.client, call.path), names)


def identity_of(client: DfsClient, status: FileStatus) -> tuple[str, int, int]:
    """Return the path, the inode, and the `created_ms` of the entry's snapshot or 0. Snapshots share inodes."""
    directory, inner = paths.split_snapshot(status.path) or ("", ())
    snapshots = client.snapshots.list(directory) if inner else ()
    times_ms = (one.created_ms for one in snapshots if (one.directory, one.name) == (directory, inner[0]))
    return status.path, status.inode, next(times_ms, 0)


def check_readable(client: DfsClient, root: FileStatus) -> None:
    """Raise unless a resolved status is that of a directory on which the client now has `read` and `list`.

    The masters also list an ancestor of a grant, but its archive would silently have only the grants below it.
    """
    if root.kind is not Kind.DIRECTORY:
        raise NotADirectory(f"{paths.shown(root.path)} is not a directory").about(root.path)
    if client.grants().root_of(root.path, _RIGHTS) is None:
        message = f"an archive needs the rights read and list on the whole directory {paths.shown(root.path)}"
        raise AccessDenied(message).about(root.path)


def send_archive(request: Request, session: Session, root: FileStatus, selected: Sequence[str] = ()) -> Response:
    """Answer a GET or HEAD request. The response has no length, so HTTP's chunked coding marks its end.

    `selected` limits the archive to these sorted names in `root`. It fails unless they all exist until its end.
    """
    check_readable(session.client, root)
    name = archive_name(root.path) or session.client.access.cluster
    name += "-selection" if selected else ""
    pieces = _nothing() if request.method == "HEAD" else _Archive(session, root, name, selected).pieces()
    return Response(200, attachment_headers(f"{name}.zip") | {"Accept-Ranges": "none"}, pieces)


def archive_name(path: str) -> str:
    """Return the name of a directory's archive and its top directory: `data`, or `data-daily` for a snapshot."""
    directory, inner = paths.split_snapshot(path) or (path, ())
    parts = (paths.basename(directory), *inner) if len(inner) == 1 else (paths.basename(path),)
    return "-".join(filter(None, parts))


def _nothing() -> Generator[bytes]:
    yield from ()


class _Archive:
    """One download. The reference to the session keeps its client open."""

    def __init__(self, session: Session, root: FileStatus, name: str, selected: Sequence[str]) -> None:
        self._session, self._client, self._root, self._name = session, session.client, root, name
        self._selected = selected
        self._identity = identity_of(self._client, root)
        self._reader = many_reader(self._client, self._read_small)

    def pieces(self) -> Generator[bytes]:
        with tempfile.SpooledTemporaryFile(SPOOL_MEMORY_SIZE) as central:
            try:
                yield from self._encode(ZipEncoder(central))
            except Exception as error:  # the server then closes the connection without the last chunk
                if isinstance(error, DfsError):
                    self._session.archive_failure = {"id": secrets.token_hex(8), "message": error.message}
                yield failure_trailer()
                raise

    def _encode(self, encoder: ZipEncoder) -> Iterator[bytes]:
        yield encoder.whole(self._member(self._root), b"")
        entries = self._walk() if paths.split_snapshot(self._root.path) else self._walk_twice()
        for batch in filled(entries, lambda it: it.size if _is_small(it) else 0, BATCH_SIZE, m.LOCATE_FILES_MAX):
            yield from self._encode_batch(encoder, batch)
        self._check_root()
        yield from encoder.end()

    def _walk(self) -> Iterator[FileStatus]:
        for path, status in self._walk_selected() if self._selected else self._client.walk(self._root.path):
            relative = path.removeprefix(self._root.path)
            if not is_in_unfinished(relative, is_directory=status.kind is Kind.DIRECTORY):
                yield normalized_status(status, path)

    def _walk_selected(self) -> Iterator[tuple[str, FileStatus]]:
        for name in self._selected:
            status = self._client.lstat(path := paths.join(self._root.path, name))
            yield path, status
            if status.kind is Kind.DIRECTORY:
                yield from self._client.walk(path)
                if self._client.lstat(path).inode != status.inode:  # see `_check_root`
                    raise _changed(path)

    def _walk_twice(self) -> Iterator[FileStatus]:
        """Yield all entries, and then the new ones, because a listing misses what is moved to an earlier page."""
        with tempfile.SpooledTemporaryFile(SPOOL_MEMORY_SIZE) as listed:
            for entry in self._walk():
                listed.write(msgspec.json.encode((entry.path.split("/"), entry.inode)) + b"\n")
                yield entry
            listed.seek(0)
            earlier = map(msgspec.json.decode, listed)  # both listings are sorted by their components
            known, inode = next(earlier, (None, 0))
            for entry in self._walk():
                components = entry.path.split("/")
                while known is not None and known < components:
                    known, inode = next(earlier, (None, 0))
                if known != components:
                    yield entry
                elif inode != entry.inode:  # the archive has no name left for it
                    raise _changed(entry.path)

    def _check_root(self) -> None:
        """Raise if the directory is gone, or has become a link or an ancestor of a grant. `walk` reports none."""
        self._session.check_secret()
        check_readable(self._client, self._root)
        if identity_of(self._client, resolved_status(self._client, self._root.path)) != self._identity:
            raise _changed(self._root.path)

    def _encode_batch(self, encoder: ZipEncoder, batch: list[FileStatus]) -> Iterator[bytes]:
        contents = self._reader.run(entry.path for entry in batch if _is_small(entry))
        encoded = bytearray()
        for entry in batch:
            member = self._member(entry)
            if stat.S_ISDIR(entry.mode) or stat.S_ISLNK(entry.mode):
                encoded += encoder.whole(member, entry.link)
            elif stat.S_ISREG(entry.mode):  # ZIP has no FIFOs, sockets or devices
                content = next(contents)[1] if _is_small(entry) else None
                if isinstance(content, bytes):
                    encoded += encoder.whole(member, content)
                    continue
                if content is not None and not isinstance(content, LimitExceeded):  # see `_read_small`
                    raise content
                with self._open(entry.path) as file:
                    self._check_root()  # after reading and before sending
                    yield bytes(encoded)
                    encoded.clear()
                    pieces = read_pieces(self._session, file, range(file.size))
                    yield from encoder.streamed(self._member(file.status), file.size, pieces)
        self._check_root()
        yield bytes(encoded)

    def _member(self, entry: FileStatus) -> Member:
        inner = entry.path.removeprefix(self._root.path).strip("/")
        name = "/".join(filter(None, (self._name, inner))) + ("/" if entry.kind is Kind.DIRECTORY else "")
        if ".." in name.replace("\\", "/").split("/"):  # on Windows, this could lead out of the target directory
            name = name.replace("\\", "%5C")
        return Member(paths.encode_name(name), entry.mode, entry.mtime_ms // 1000)

    def _open(self, path: str) -> DfsFile:
        """Open a file, unless a symbolic link has replaced it or one of its parents."""
        file = self._client.open(path)
        if file.status.path != path:
            file.close()
            raise _changed(path)
        return file

    def _read_small(self, path: str) -> bytes:
        with self._open(path) as file:
            if file.size > PACKED_FILE_SIZE_MAX:
                raise LimitExceeded(f"{paths.shown(path)} has grown since it was listed")
            return file.read_at(0, file.size)


def _is_small(entry: FileStatus) -> bool:
    return stat.S_ISREG(entry.mode) and entry.size <= PACKED_FILE_SIZE_MAX


def _changed(path: str) -> DfsError:
    return Conflict(f"{paths.shown(path)} was moved or replaced during the download").about(path)
