"""A cluster that somebody else wrote down: a folder with a cluster.ini, run on this machine on free ports."""

from __future__ import annotations

import contextlib
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from dfs.config import load_config
from dfs.errors import DfsError
from dfs.local.cluster import LocalCluster
from dfs.local.ports import free_ports
from dfs.system.file_handle import file_handle

ADDRESS = re.compile(r"\b(127\.0\.0\.1):(\d+)")


def give_free_ports(cluster_ini: Path) -> None:
    """Replace every loopback port in the file by a free one, the same by the same."""
    text = cluster_ini.read_text(encoding="utf-8")
    old = sorted({port for _, port in ADDRESS.findall(text)})
    new = dict(zip(old, free_ports(len(old)), strict=True))
    cluster_ini.write_text(ADDRESS.sub(lambda match: f"{match[1]}:{new[match[2]]}", text), encoding="utf-8")


def take_for_original(data: Path) -> None:
    """Let the data directories of a cluster that was unpacked here pass for those that were packed: daemons tell a copy
    from its original by the handles of its files, which they have noted."""
    for notes in data.glob("*/raft/log/segments.json"):
        known = json.loads(notes.read_bytes())
        for segment in known["segments"]:
            path = notes.parent / f"{segment['number']:016}.seg"
            segment["handle"] = file_handle(path).hex() if path.exists() else ""
        notes.write_text(json.dumps(known))
    for notes in data.glob("*/server.json"):
        known = json.loads(notes.read_bytes())
        if "locks" in known:
            folders = [data / Path(folder).name for folder in known["data_dirs"]]
            known["locks"] = [file_handle(folder / "lock").hex() for folder in folders]
            notes.write_text(json.dumps(known))


def release(tree: Path, launcher: Sequence[str] = ()) -> tuple[str, ...]:
    """Return the words before a daemon's command that make it one of the release whose source is in `tree`."""
    return ("/usr/bin/env", f"PYTHONPATH={tree}", *launcher)


@contextlib.contextmanager
def running(cluster_ini: Path, launchers: Mapping[str, Sequence[str]] | None = None) -> Iterator[LocalCluster]:
    """Start all daemons of a cluster.ini; end them, whatever happens. Their logs are shown after a failure.

    `launchers` may change meanwhile: what a node is started with next.
    """
    config = load_config(cluster_ini)
    local = LocalCluster(config, launchers)
    try:
        local.up()
        yield local
    except BaseException:
        for name in local.names:
            print(f"--- {name}\n{local.log_tail(name, 40)}", file=sys.stderr)  # noqa: T201 - pytest shows it
        raise
    finally:
        for name in local.names:
            with contextlib.suppress(DfsError):  # most often: it does not run
                local.kill(name)
