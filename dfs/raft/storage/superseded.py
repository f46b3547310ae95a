"""Keeps a copy of a master's log and checkpoints before its leader overwrites changes that may exist nowhere else."""

import os
import shutil
from itertools import count
from pathlib import Path
from typing import Final

from dfs.raft.storage import origin
from dfs.raft.storage.records import SEGMENT_GLOB
from dfs.system import presence
from dfs.system.files import make_directory, sync_directory, sync_files

PREFIX: Final = "raft.superseded."
_DRAFT: Final = "superseded.tmp"


def keep_superseded(directory: Path, *, fsync: bool) -> Path:
    """Copy a `raft` directory, whose journal must be paused, to `raft.superseded.N` beside it. Raise `OSError`.

    Files that are never written again are hard-linked. The copy has no membership marker, so it can never vote.
    """
    draft = directory / _DRAFT
    shutil.rmtree(draft, ignore_errors=True)
    *closed, active = presence.matching(directory / "log", SEGMENT_GLOB)
    for part in ("log", "checkpoints"):
        make_directory(draft / part)
    for path in (
        *closed,
        *presence.matching(directory / "checkpoints", "checkpoint-*.dfs"),
        *presence.matching(directory, origin.FILE),
    ):
        _link_or_copy(path, draft / path.relative_to(directory))
    shutil.copyfile(active, draft / "log" / active.name)
    for part in ("log", "checkpoints", "") if fsync else ():
        sync_files(draft / part)
    kept = next(path for number in count(1) if not presence.exists(path := directory.parent / f"{PREFIX}{number}"))
    draft.rename(kept)
    if fsync:
        sync_directory(directory.parent)
    return kept


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # the file system has no hard links
        shutil.copyfile(source, target)
