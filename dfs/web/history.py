"""Set the versioning of a directory, and list and restore its file versions. No route changes a lock."""

from functools import partial
from itertools import islice
from typing import Annotated, Final, Literal

import msgspec

from dfs import paths
from dfs.client import DfsClient, VersioningState
from dfs.client.status import file_time_ms
from dfs.client.versioning.documents import restore_json, version_json
from dfs.client.versioning.lookup import deleted_names, listed_time, resolved, root_of
from dfs.documents import Json, versioning_json
from dfs.web.calls import Call, Routes
from dfs.web.errors import bad_request
from dfs.web.files import PAGE_SIZE, refusing_to_replace

LISTINGS_MAX: Final = 20  # that one page of deleted files reads, so that its cost is bounded in a large directory
_Number = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]  # fits in a wire message


class _Settings(msgspec.Struct, forbid_unknown_fields=True):
    """The arguments of `Versioning.set`. `inode` is the directory that the form showed."""

    inode: _Number
    state: Literal["enabled", "suspended", "off"]
    keep_s: _Number | None = None
    keep_count: _Number | None = None


def set_versioning(call: Call) -> Json:
    form = call.body(_Settings)
    state = VersioningState[form.state.upper()]
    versioning = call.client.versioning
    root = versioning.set(call.path, state, keep_s=form.keep_s, keep_count=form.keep_count, inode=form.inode)
    return versioning_json(root)


def list_page(call: Call) -> Json:
    """Return the versioned directory of a path or None, and its file versions that follow the ID `after`."""
    root = root_of(call.client, call.path)
    found = call.client.versioning.history(call.path, after=call.query.get("after", "")) if root else ()
    entries = [version_json(version) for version in islice(found, PAGE_SIZE + 1)]
    return {
        "root": root and versioning_json(root),
        "entries": entries[:PAGE_SIZE],
        "has_more": len(entries) > PAGE_SIZE,
    }


def deleted_page(call: Call) -> Json:
    """Return the deleted files and directories of a directory that have versions, from the name `start` on.

    The page can be empty although `next` is the `start` of another.
    """
    directory = resolved(call.client, call.path)
    start = call.query.get("start", "")
    entries: list[Json] = []
    for _ in range(LISTINGS_MAX):
        deleted, following = deleted_names(call.client, directory, start, PAGE_SIZE)
        for name, deleted_ms in deleted:
            kind = "directory" if deleted_ms is None else "file"
            entries.append({"path": paths.join(directory, name), "name": name, "type": kind, "deleted_ms": deleted_ms})
        if following is None or len(entries) >= PAGE_SIZE // 2:
            break
        start = following
    return {"entries": entries, "has_more": following is not None, "next": following}


def restore(call: Call) -> Json:
    """Restore the version `id`, by default the previous content. Only a file that stays as a version is replaced."""
    versioning = call.client.versioning
    with refusing_to_replace(call.path):
        return {"path": versioning.restore(versioning.find(call.path, call.query.get("id"))).path}


def restore_at(node: DfsClient, call: Call) -> Json:
    """Restore a path to the time `at_ms`, or with `dry_run` return the plan, as `dfs versions restore --json` does.

    `precision_ms` is the length of the period that the user has named, such as 1000 for a time in whole seconds.
    """
    if call.number("at_ms") > file_time_ms(node):
        raise bad_request("that time is in the future; enter an earlier one")
    is_dry = "dry_run" in call.query
    at_ms = listed_time(call.client, call.path, call.number("at_ms"), call.number("precision_ms") or 1)
    report = call.client.versioning.restore_at(call.path, at_ms, dry_run=is_dry)
    return restore_json(call.path, report, with_steps=is_dry)


def routes(node: DfsClient) -> Routes:
    """`node` holds the cluster secret. It reads only the cluster's time, by which versions are dated."""
    return {
        ("POST", "/api/versioning"): set_versioning,
        ("GET", "/api/versions/history"): list_page,
        ("GET", "/api/versions/history/deleted"): deleted_page,
        ("POST", "/api/versions/history/restore"): restore,
        ("POST", "/api/versions/history/restore-at"): partial(restore_at, node),
    }
