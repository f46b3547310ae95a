"""The check of the chaos workload for lock delegations detects damaged databases."""

import contextlib
import sqlite3
from pathlib import Path

from tests.support.chaos.databases import violations


def test_lost_unordered_and_corrupt_transactions_are_detected(tmp_path: Path) -> None:
    path = tmp_path / "0.db"
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.executescript("create table rows(id, position); insert into rows values ('a', 0), ('b', 1)")
        assert list(violations(path, ["a", "b"])) == []
        assert list(violations(path, ["a", "c"])) == ["0.db has lost 1 of 2 committed transactions"]
        connection.executescript("insert into rows values ('c', 1)")
        assert list(violations(path, ["c"])) == ["the transactions of 0.db were not serialized"]
    path.write_bytes(path.read_bytes()[:4096] + bytes(4096))
    assert "is corrupt" in next(violations(path, []))
