"""The versions of a path, and restoring one from a snapshot. The file API lists and reads the content of snapshots."""

import stat
from typing import Final

from dfs import paths
from dfs.client.api.snapshots import BEFORE_RESTORE, name_for_now
from dfs.client.versioning.directories import make_parents
from dfs.client.versioning.lookup import is_kept_as_version
from dfs.client.versioning.replacement import copy_exactly
from dfs.documents import Json, fields, file_json, trash_entry_json
from dfs.errors import NotFound
from dfs.net.stamps import split_version, stamp_of
from dfs.web.calls import Call, Routes
from dfs.web.errors import bad_request
from dfs.web.files import PAGE_SIZE, refusing_to_replace


def list_page(call: Call) -> Json:
    """Return the snapshots of a live path and of its ancestors, newest first, without the first `skip`.

    `entry` is None if a snapshot does not contain the path. `trash` has the versions that were deleted in the period
    that the page covers. With `distinct`, it omits the files that dfs.web.history lists too.
    """
    skip, passed, trash_count = call.number("skip"), 0, 0
    page: Json = {"entries": [], "trash": [], "has_more": False}
    for version in call.client.versions(call.path, with_absent=True):
        entry = version.status and file_json(version.status, version.status.path)
        if version.snapshot is not None and passed == skip + PAGE_SIZE:
            return {**page, "has_more": True}
        if version.snapshot is not None and passed >= skip:
            page["entries"].append({**fields(version.snapshot, "directory name created_ms"), "entry": entry})
        if version.trash_entry is not None and (passed > skip or not skip) and trash_count < PAGE_SIZE:
            trash_count += 1
            is_listed = "distinct" in call.query and is_kept_as_version(call.client, version)
            page["trash"] += [] if is_listed else [trash_entry_json(version.trash_entry)]
        passed += version.snapshot is not None
    return page


def _split(call: Call) -> tuple[str, str, str]:
    """Return the directory, the snapshot's name and the relative path in it."""
    directory, parts = paths.split_snapshot(call.path) or ("", ())
    if not parts:
        raise bad_request("the parameter `path` must be in a snapshot, such as /data/.snapshot/monday/file")
    return directory, parts[0], "/".join(parts[1:])


def restore(call: Call) -> Json:
    """Restore a path in place. The same command first saves the current state in a snapshot."""
    directory, name, inner = _split(call)
    safety_name = name_for_now(BEFORE_RESTORE)
    status = call.client.snapshots.restore(directory, name, inner, safety_name=safety_name)
    return {"path": status.path, "safety_path": call.client.snapshots.path(directory, safety_name)}


def restore_copy(call: Call) -> Json:
    """Copy a file version, or a path in a snapshot, to a `target` that does not exist. Access keys may do this too."""
    directory, name, inner = _split(call)
    client, target = call.client, call.query.get("target", "")
    if not target.startswith("/") or "\0" in target:
        raise bad_request(f"the new path must be absolute, such as {paths.join(directory, 'restored')}")
    target = paths.normalise(target)
    saved = client.lstat(call.path)
    is_regular = stat.S_ISREG(saved.mode)  # anything else needs the right `list`
    original = directory if split_version(call.path) else paths.normalise(f"{directory}/{inner}")
    with refusing_to_replace(target):
        try:
            copy_exactly(client, call.path, target, is_regular=is_regular)
        except NotFound:
            make_parents(client, target, original, f"{directory}@{name}", stamp_of(saved).time_us // 1000)
            copy_exactly(client, call.path, target, is_regular=is_regular)
    return {"path": target}


ROUTES: Final[Routes] = {
    ("GET", "/api/versions"): list_page,
    ("POST", "/api/versions/restore"): restore,
    ("POST", "/api/versions/copy"): restore_copy,
}
