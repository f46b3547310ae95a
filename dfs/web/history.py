"""List and restore the file versions of a versioned directory. No route deletes a version or changes a lock."""

from itertools import islice
from typing import Final

from dfs import paths
from dfs.client.versioning.documents import restore_json, version_json
from dfs.client.versioning.lookup import deleted_names, listed_time, resolved, root_of
from dfs.documents import Json, versioning_json
from dfs.web.calls import Call, Routes
from dfs.web.files import PAGE_SIZE, refusing_to_replace

LISTINGS_MAX: Final = 20  # that one page of deleted files reads, so that its cost is bounded in a large directory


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


def restore_at(call: Call) -> Json:
    """Restore a path to the time `at_ms`, or with `dry_run` return the plan, as `dfs versions restore --json` does.

    `precision_ms` is the length of the period that the user has named, such as 1000 for a time in whole seconds.
    """
    is_dry = "dry_run" in call.query
    at_ms = listed_time(call.client, call.path, call.number("at_ms"), call.number("precision_ms") or 1)
    report = call.client.versioning.restore_at(call.path, at_ms, dry_run=is_dry)
    return restore_json(call.path, report, with_steps=is_dry)


ROUTES: Final[Routes] = {
    ("GET", "/api/versions/history"): list_page,
    ("GET", "/api/versions/history/deleted"): deleted_page,
    ("POST", "/api/versions/history/restore"): restore,
    ("POST", "/api/versions/history/restore-at"): restore_at,
}
