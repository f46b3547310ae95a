"""The next archive can be made: today's commands still store all that tests/compat/store.py keeps."""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path

import pytest

from tests.compat.store import store


@pytest.mark.skipif(os.environ.get("MUSEUM") != "all", reason="the long variant; MUSEUM=all runs it")
@pytest.mark.timeout(600)  # it waits until locks are free
def test_an_archive_is_made_once_and_never_again(tmp_path: Path) -> None:
    archive = tmp_path / "stored-new.tar.xz"
    store(archive)
    with tarfile.open(archive) as tar:
        names = set(tar.getnames())
        told = tar.extractfile("./expected.json")
        assert told is not None
        seen = json.load(told)
    assert {"./exported.jsonl", "./killed/cluster.ini", "./clean/cluster.ini"} <= names
    assert seen["killed"]["counts"]["snapshot_count"] == 5
    assert (len(seen["killed"]["quotas"]), len(seen["killed"]["trash"])) == (2, 7)
    assert seen["killed"]["servers"]["c5"] == "drained"
    with pytest.raises(SystemExit, match="does not change"):
        store(archive)
