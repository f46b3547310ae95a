"""The API of the file browser and the trash. Every call uses the session's client, and checks no rights itself."""

import itertools
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.client.resume.stream import StreamUpload, trashes_replaced
from dfs.documents import Json, fields, file_json, trash_entry_json, versioning_json
from dfs.errors import AccessDenied, AlreadyExists
from dfs.http.messages import Response
from dfs.net.messages import VERSIONED_PAGE_MAX
from dfs.net.parts import FileStatus, Kind
from dfs.web.buckets import Buckets
from dfs.web.calls import Call, Routes
from dfs.web.downloads import send_file
from dfs.web.errors import WebError, bad_request
from dfs.web.filtering import first_matches, name_filter
from dfs.web.sorting import Order

PAGE_SIZE: Final = 100  # entries of a directory or of the trash in one response


def stat(call: Call) -> Json:
    """Return a path's status, and the versioned directory that contains it or the target of its link."""
    status, root = call.client.stat(call.path), call.client.versioning.effective(call.path)
    return file_json(status, call.path) | {"versioning": root and versioning_json(root)}


def list_page(buckets: Buckets, call: Call) -> Json:
    """Return a path's status and, for a directory, one page of the entries whose names contain `filter`.

    `next` has the parameters of the next page, and `previous` those of the preceding entries in the reverse order.
    With a filter, a page can be short or empty although it has a next one.
    """
    path, order = call.path, Order.parse(call.query)
    status = call.client.stat(path)
    entries, last = _read_page(call, order) if status.kind is Kind.DIRECTORY else ([], None)
    return {
        "self": file_json(status, path),
        "entries": [file_json(entry, paths.join(path, entry.path)) for entry in entries],
        "marks": buckets.annotate(call, status, entries),
        **_versioning(call.client, status),
        "has_more": last is not None,
        "next": order.cursor(last) if last else None,
        "previous": order.cursor(entries[0]) if entries else None,
    }


def _read_page(call: Call, order: Order) -> tuple[list[FileStatus], FileStatus | None]:
    """Return the entries of a page, and the entry after which the next one starts, if any."""
    matches = name_filter(text := call.query.get("filter", ""))
    if order.needs_scan:
        return first_matches(order.select(call.client.list(call.path), PAGE_SIZE + 1, matches), matches, PAGE_SIZE)
    listed = call.client.list(call.path, after=order.after, limit=None if text else PAGE_SIZE + 1)
    return first_matches(listed, matches, PAGE_SIZE)


def _versioning(client: DfsClient, status: FileStatus) -> Json:
    """Return the versioned directory that contains an entry, or else the first ones that a directory contains."""
    is_live = paths.split_snapshot(status.path) is None
    root = client.versioning.effective(status.path) if is_live else None
    below = client.versioning.list(status.path) if is_live and root is None and status.directory_count else ()
    versioned: list[Json] = []
    with suppress(AccessDenied):  # a grant without the right `list` is still listed if it leads to another grant
        versioned += map(versioning_json, itertools.islice(below, VERSIONED_PAGE_MAX))
    return {"versioning": root and versioning_json(root), "versioned": versioned}


def make_directory(call: Call) -> Json:
    return file_json(call.client.make_directory(call.path, parents="parents" in call.query), call.path)


def delete(call: Call) -> Json:
    """Delete as `dfs rm` does. Without `recursive`, a directory that has taken a file's name is refused."""
    reply = call.client.delete(call.path, recursive="recursive" in call.query, version=call.number("version"))
    has_other_links = reply.kind is Kind.FILE and not reply.file_count and not reply.trash_id
    return {**fields(reply, "trash_id expires_ms"), "has_other_links": has_other_links}


def rename(call: Call) -> Json:
    """Give an entry a new `name` in its directory."""
    paths.check_name(name := call.query.get("name", ""))
    return _rename(call, paths.join(paths.parent(call.path), name))


def move(call: Call) -> Json:
    """Move an entry into the existing `directory`, which may be relative to its own."""
    if "\0" in (directory := call.query.get("directory", "")):
        raise bad_request("the parameter `directory` must not contain a NUL byte")
    directory = paths.normalise(directory, paths.parent(call.path))
    return _rename(call, paths.join(directory, paths.basename(call.path)))


def _rename(call: Call, target: str) -> Json:
    with refusing_to_replace(target):
        return file_json(call.client.rename(call.path, target), target)


@contextmanager
def refusing_to_replace(target: str) -> Iterator[None]:
    """Reword `AlreadyExists`, whose message recommends an option that the dashboard does not have."""
    try:
        yield
    except AlreadyExists:
        message = f"{paths.shown(target)} already exists and was not replaced; rename or delete it, or use another path"
        raise AlreadyExists(message) from None


def prepare_upload(call: Call) -> Json:
    """Return what is saved of the file of `size` bytes that the page names `source`. Refuse it if it cannot fit."""
    saved = _stream_upload(call).prepare(call.query.get("source", ""), call.number("size"))
    return {"saved": saved and saved._asdict()}


def upload(call: Call) -> Json:
    """Store the body as a new file, atomically. Only with `version` does it replace a file, and only that version.

    With `saved`, which is an inode from `prepare_upload`, the body is the part at `offset` of a file of `size` bytes.
    """
    if not call.request.has_length:
        raise WebError(411, "length_required", "an upload needs a Content-Length header")
    if inode := call.number("saved"):
        status = _stream_upload(call).add(_pieces(call), inode, call.number("offset"), call.number("size"))
    else:
        status = _stream_upload(call).store(_pieces(call), int(call.request.headers.get("content-length", "0")))
    return {} if status is None else file_json(status, call.path)


def cancel_upload(call: Call) -> Json:
    _stream_upload(call).cancel(call.query.get("source", ""))
    return {}


def _stream_upload(call: Call) -> StreamUpload:
    return StreamUpload(call.client, call.path, call.number("version"))


def _pieces(call: Call) -> Iterator[bytes]:
    for piece in call.request.body:
        call.session.check_secret()
        yield piece
    call.session.check_secret()


def download(call: Call) -> Response:
    return send_file(call.request, call.session, call.client.open(call.path), call.name)


def trash_page(call: Call) -> Json:
    """Return the newest trash entries whose ID is below `before` and whose path contains `search`."""
    before, search = call.number("before"), call.query.get("search", "").casefold()
    older = itertools.takewhile(lambda entry: not before or entry.trash_id < before, call.client.list_trash())
    newest = deque((entry for entry in older if search in entry.path.casefold()), maxlen=PAGE_SIZE + 1)
    entries = [trash_entry_json(entry) for entry in reversed(newest)]
    return {"entries": entries[:PAGE_SIZE], "has_more": len(entries) > PAGE_SIZE}


def trash_settings(node: DfsClient, _call: Call) -> Json:
    keep_s = node.inspection.report().rules.trash_keep_s
    return {"keep_s": keep_s, "keeps_replaced": keep_s > 0 and trashes_replaced(node)}


def restore(call: Call) -> Json:
    status = call.client.undelete(call.path, trash_id=call.number("trash_id"))
    return file_json(status, status.path)


def routes(node: DfsClient, buckets: Buckets) -> Routes:
    """`node` holds the cluster secret. It reads only `trash_keep`, which a key cannot but must know before a delete."""
    return {
        ("GET", "/api/stat"): stat,
        ("GET", "/api/list"): partial(list_page, buckets),
        ("POST", "/api/directory"): make_directory,
        ("POST", "/api/delete"): delete,
        ("POST", "/api/rename"): rename,
        ("POST", "/api/move"): move,
        ("GET", "/api/file"): download,
        ("PUT", "/api/file"): upload,
        ("POST", "/api/upload/prepare"): prepare_upload,
        ("POST", "/api/upload/cancel"): cancel_upload,
        ("GET", "/api/trash"): trash_page,
        ("GET", "/api/trash/settings"): partial(trash_settings, node),
        ("POST", "/api/restore"): restore,
    }
