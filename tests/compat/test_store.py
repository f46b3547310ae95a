"""tests/compat/store.py can still create an archive with the current code."""

import json
import tarfile
from pathlib import Path

import pytest

from tests.compat.store import store

pytestmark = pytest.mark.full


@pytest.mark.timeout(900)  # waits for a lock to expire, and for a file version to settle
def test_archive_is_created_and_never_overwritten(tmp_path: Path) -> None:
    archive = tmp_path / "stored-new.tar.xz"
    store(archive)
    with tarfile.open(archive) as tar:
        names = set(tar.getnames())
        output = tar.extractfile("./expected.json")
        assert output is not None
        seen = json.load(output)
    assert {"./exported.jsonl", "./killed/cluster.ini", "./clean/cluster.ini"} <= names
    assert {"./level5-journal/data/unsent/state", "./level5-checkpoint/data/settings.json"} <= names
    assert {"./level6-journal/data/c2/replicas.idx", "./level6-checkpoint/data/m1/raft/last-start"} <= names
    assert {"./level7-journal/data/node.key", "./level7-checkpoint/data/downloads/second"} <= names
    assert seen["killed"]["counts"]["snapshot_count"] == 10
    assert (len(seen["killed"]["quotas"]), len(seen["killed"]["trash"])) == (2, 9)
    assert seen["killed"]["servers"]["c5"] == "drained"
    with pytest.raises(SystemExit, match="must not change"):
        store(archive)
