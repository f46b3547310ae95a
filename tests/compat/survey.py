"""Captures the user-visible state of a cluster as one document, for comparison with an archived one."""

import hashlib
import json
import re
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from dfs.paths import to_local
from dfs.rules.upload_names import UPLOADS
from dfs.testing.cluster import wait_until
from tests.compat.clusters import wait_settled
from tests.compat.commands import Commands

PAGE = 500  # paths per command line
KEPT = ("type", "mode", "uid", "gid", "link", "link_count")  # attributes that only users change
TIMES = ("mtime_us", "mtime_ns", "ctime_us")


def survey(dfs: Commands) -> dict[str, Any]:
    """Return file contents, attributes, directories, snapshots, quotas, trash, locks and server modes."""
    with tempfile.TemporaryDirectory(prefix="dfs-survey-") as scratch:
        names = [entry for entry in dfs.json("find", "/") if entry["path"] != "/"]
        found = {
            "locks": locks(dfs, names),  # first, because locks of dead processes expire after a minute
            "directories": sorted(entry["path"] for entry in names if entry["type"] == "directory"),
            "files": _files(dfs, {e["path"]: e["size"] for e in names if e["type"] == "file"}, Path(scratch, "all")),
            "attributes": _attributes(dfs, names),
            "snapshots": _snapshots(dfs, Path(scratch)),
        }
        for path, file in found["files"].items():
            if "mtime_ms" in file:
                found["attributes"][path] |= {key: file.pop(key) for key in TIMES if key in file}
    wait_until(lambda: "draining" not in _modes(dfs).values(), 60, "a new leader knows which servers are drained")
    return {
        **found,
        "quotas": dfs.json("quota", "ls"),
        "trash": [
            {key: entry[key] for key in ("trash_id", "path", "type", "size", "deleted_ms")}
            for entry in dfs.json("trash", "ls")
        ],
        "servers": _modes(dfs),
        "counts": {
            key: count
            for key, count in _status(dfs)["space"].items()
            if key in ("file_count", "directory_count", "snapshot_count")
        },
    }


def _status(dfs: Commands) -> Any:
    wait_settled(dfs.cluster_ini)
    status = json.loads(dfs.run("status", "--json").stdout)
    assert status["health"] == "healthy", status["problems"]
    return status


def _modes(dfs: Commands) -> dict[str, str]:
    return {entry["name"]: entry["mode"] for entry in _status(dfs)["chunk_servers"]}


def _download(dfs: Commands, root: str, copy: Path) -> None:
    """Copy a tree, including the parts of unfinished S3 uploads, which `get -r` omits."""
    dfs.do("get", "-r", root, copy)
    for entry in dfs.json("find", root):
        if entry["type"] == "file" and f"/{UPLOADS}/" in entry["path"]:
            part = copy / entry["path"].removeprefix(root).lstrip("/")
            part.parent.mkdir(parents=True, exist_ok=True)
            part.write_bytes(dfs.do("cat", entry["path"]))


def _files(dfs: Commands, listed: dict[str, int], copy: Path) -> dict[str, Any]:
    _download(dfs, "/", copy)
    exact: dict[str, Any] = {}
    paths = sorted(listed)
    for page in _pages(paths):
        exact |= {entry["path"]: entry for entry in dfs.json("stat", "--", *page)}
    written = _written(dfs)
    found = {}
    for path in paths:
        entry = exact[path]
        found[path] = {
            "size": entry["size"],
            "sha256": sha256((copy / to_local(path[1:])).read_bytes()),
            "replication": entry["replication"],
        }
        if listed[path] == entry["size"] and path in written:  # sealing an open tail changes the mtime
            found[path] |= {key: entry[key] for key in ("mtime_ms", *TIMES) if key in entry} | {
                "written": written[path]
            }
    return found


def _pages(paths: list[str]) -> Iterator[list[str]]:
    """Yield batches of paths, with glob characters escaped."""
    for first in range(0, len(paths), PAGE):
        yield [re.sub(r"([*?\[])", r"[\1]", to_local(path)) for path in paths[first : first + PAGE]]


def _written(dfs: Commands) -> dict[str, int]:
    """Return each file's size excluding holes. Files with an open tail are omitted."""
    found: Counter[str] = Counter()
    growing = set()
    for file in json.loads(dfs.run("fsck", "--files", "--blocks", "--json", "/").stdout)["files"]:
        found[file["path"]] += sum(chunk["length"] for chunk in file["chunks"])
        growing |= {file["path"] for chunk in file["chunks"] if chunk["is_open"]}
    return {path: size for path, size in found.items() if path not in growing}


def _attributes(dfs: Commands, entries: Iterable[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the attributes of each path, except timestamps."""
    found = {entry["path"]: {key: entry[key] for key in KEPT if key in entry} for entry in entries}
    for page in _pages([path for path, kept in found.items() if kept["type"] != "link"]):
        for entry in dfs.json("getfattr", "--", *page):
            found[entry["path"]]["xattrs"] = entry["xattrs"]
    return found


def locks(dfs: Commands, entries: Iterable[dict[str, Any]]) -> dict[str, list[Any]]:
    """Return each path's locks as [start, end, is_exclusive, is_flock]."""
    paths = {entry["inode"]: entry["path"] for entry in entries}
    found = defaultdict(list)
    for line in dfs.do("admin", "export").splitlines():
        record = json.loads(line)
        if record["type"] == "lock":
            found[paths[record["inode"]]].append([record[key] for key in ("start", "end", "is_exclusive", "is_flock")])
    return {path: sorted(found[path]) for path in sorted(found)}


def _snapshots(dfs: Commands, scratch: Path) -> dict[str, Any]:
    found = {}
    for number, entry in enumerate(dfs.json("snapshot", "ls")):
        root = f"{entry['directory'].rstrip('/')}/.snapshot/{entry['name']}"
        found[f"{entry['directory']} {entry['name']}"] = {
            **{key: entry[key] for key in ("file_count", "directory_count", "size", "created_ms")},
            **tree(dfs, root, scratch / f"snapshot{number}"),
        }
    return found


def tree(dfs: Commands, root: str, copy: Path) -> dict[str, Any]:
    """Return the content hashes and attributes of a tree, by relative path."""
    _download(dfs, root, copy)
    files = (path for path in sorted(copy.rglob("*")) if path.is_file())
    attributes = _attributes(dfs, dfs.json("find", root))
    return {
        "content": {str(path.relative_to(copy)): sha256(path.read_bytes()) for path in files},
        "attributes": {path.removeprefix(root): kept for path, kept in attributes.items()},
    }


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def with_defaults(expected: dict[str, Any]) -> dict[str, Any]:
    """Add the default attributes that files stored at feature level 1 have in the current version."""
    if "attributes" in expected:
        return expected
    common = {"uid": 0, "gid": 0, "xattrs": {}}
    whole = {path: {"written": file["size"]} if "mtime_ms" in file else {} for path, file in expected["files"].items()}
    return {
        **expected,
        "files": {path: {**file, **whole[path]} for path, file in expected["files"].items()},
        "attributes": {
            **{path: {"type": "directory", "mode": "0755", **common} for path in expected["directories"]},
            **{path: {"type": "file", "mode": "0644", **common} for path in expected["files"]},
        },
        "locks": {},
    }


def differences(expected: Any, found: Any, where: str = "") -> list[str]:
    """Report where `found` lacks or differs from `expected`. Additional keys are allowed."""
    if isinstance(expected, dict) and isinstance(found, dict):
        missing = [f"{where}: {key!r} is missing" for key in expected if key not in found]
        both = [key for key in expected if key in found]
        return missing + [line for key in both for line in differences(expected[key], found[key], f"{where}/{key}")]
    if isinstance(expected, list) and isinstance(found, list) and len(expected) == len(found):
        return [line for a, b in zip(expected, found, strict=True) for line in differences(a, b, where)]
    return [] if expected == found else [f"{where}: expected {str(expected)[:200]}, found {str(found)[:200]}"]
