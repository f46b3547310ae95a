"""`admin finish-upgrade` warns before it acts and lists the nodes that are not ready."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from click.testing import Result

from dfs.errors import DfsError, NoQuorum
from dfs.net.messages import FinishUpgradeReply
from dfs.testing.memory_client import MemoryClient

Run = Callable[..., Result]


class Admin:
    """Fake masters that support feature level 2 and start at level 1."""

    def __init__(self) -> None:
        self.level = 1
        self.missing: tuple[str, ...] = ("master m2", "chunk server c3")
        self.error: DfsError | None = None
        self.raised = 0
        self.asleep: list[tuple[str, ...]] = []  # per reply: masters that have not persisted the new level

    def finish_upgrade(self, *, is_plan: bool = False) -> FinishUpgradeReply:
        if self.error is not None:
            raise self.error
        if not is_plan and not self.missing:
            self.raised += 1
            self.level = 2
        if self.level == 2 and self.asleep:
            return FinishUpgradeReply(2, 2, self.asleep[0] if is_plan else self.asleep.pop(0))
        return FinishUpgradeReply(self.level, 2, self.missing)


@pytest.fixture
def admin(client: MemoryClient, monkeypatch: pytest.MonkeyPatch) -> Admin:
    made = Admin()
    monkeypatch.setattr(client, "admin", made, raising=False)
    return made


def test_missing_nodes_are_named_and_nothing_is_done(admin: Admin, run: Run) -> None:
    for arguments in ([], ["--plan"]):
        result = run("admin", "finish-upgrade", *arguments)
        assert result.exit_code == 1
        assert "cannot be finished yet: 2 nodes not ready" in result.output
        assert "  master m2\n  chunk server c3\n" in result.output
        assert "raising" not in result.output
    assert admin.raised == 0


def test_plan_changes_nothing_and_warns_of_irreversibility(admin: Admin, run: Run) -> None:
    admin.missing = ()
    result = run("admin", "finish-upgrade", "--plan")
    assert result.exit_code == 0
    assert "no node can be rolled back" in result.output
    assert admin.raised == 0


def test_finish_warns_first_and_is_idempotent(admin: Admin, run: Run) -> None:
    admin.missing = ()
    result = run("admin", "finish-upgrade")
    assert result.exit_code == 0
    first, *_, last = result.output.splitlines()
    assert "feature level from 1 to 2" in first
    assert "no node can be rolled back" in first
    assert last == "the upgrade is finished"
    again = run("admin", "finish-upgrade")
    assert (again.exit_code, admin.raised) == (0, 1)
    assert again.output.startswith("nothing to do")


def test_upgrade_finishes_when_every_master_has_persisted_it(admin: Admin, run: Run) -> None:
    admin.missing, admin.asleep = (), [("master m3",)] * 2
    result = run("admin", "finish-upgrade")
    assert (result.exit_code, result.output.splitlines()[-1]) == (0, "the upgrade is finished")


def test_lagging_master_is_named_and_a_retry_resumes(admin: Admin, run: Run) -> None:
    admin.missing, admin.asleep = (), [("master m3",)] * 1_000_000
    result = run("--timeout", "0.01", "admin", "finish-upgrade")
    assert result.exit_code == 1
    assert "not finished yet: feature level 2 is not confirmed on disk by master m3\n" in result.output
    assert "an older version would wait" in result.output
    assert json.loads(run("admin", "finish-upgrade", "--plan", "--json").output)["is_finished"] is False
    del admin.asleep[1:]
    again = run("admin", "finish-upgrade")
    assert (again.exit_code, again.output) == (0, "the upgrade is finished\n")


def test_json_has_the_same_facts(admin: Admin, run: Run) -> None:
    result = run("admin", "finish-upgrade", "--json")
    value: dict[str, Any] = json.loads(result.output)
    assert result.exit_code == 1
    assert value == {
        "level": 1,
        "newest": 2,
        "missing": ["master m2", "chunk server c3"],
        "is_finished": False,
        "is_plan": False,
    }


def test_a_cluster_without_a_leader_is_reported_as_unreachable(admin: Admin, run: Run) -> None:
    admin.error = NoQuorum("no master leads")
    assert run("admin", "finish-upgrade").exit_code == 4
