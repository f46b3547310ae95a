"""A quota returns with its undeleted directory, and an access key cannot get rid of one."""

import pytest

from dfs.master.state.commands import as_caller
from dfs.master.state.tree import quotas
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.net.security.caller import Caller
from tests.support.in_process.single_master import SESSION, Master

KEY = Caller(b"k" * 16, 1)
LIMITED = "/team/a/scratch"


def prepared(level=4):
    """Return a master that is also reloaded from an export before each command, as after a failover or an import."""
    master = Master(level, reloads=True)
    master.key_sequence = 0
    master.do(m.CreateKey, KEY.key_id, "team", "/team", sum(~m.KeyRights.GOVERN))
    master.put(f"{LIMITED}/f")
    master.do(m.SetQuota, LIMITED, -1, 15)
    return master


def as_key(master, kind, *arguments, **keywords):
    master.sequence += 1
    master.key_sequence += 1
    command = kind(CallId(SESSION, master.key_sequence, master.key_sequence), *arguments, **keywords)
    return getattr(master.apply(as_caller(KEY, command)), "code", None)


def limits(master):
    return {path: quota.stored_size for path, quota in master.state.parts.quotas.items()}


@pytest.mark.guarantee("Quotas are exact")
@pytest.mark.parametrize("send", [as_key, Master.error], ids=["key", "secret"])
@pytest.mark.parametrize("path", [LIMITED, "/team/a"])
def test_undelete_restores_a_quota(send, path):
    master = prepared()
    assert send(master, m.Delete, path, recursive=True) is None
    assert limits(master) == {}
    assert send(master, m.Undelete, path) is None
    assert limits(master) == {LIMITED: 15}


@pytest.mark.parametrize("send", [as_key, Master.error], ids=["key", "secret"])
def test_undelete_of_a_file_restores_the_quota_of_a_removed_parent(send):
    master = prepared()
    assert send(master, m.Delete, f"{LIMITED}/f") is None
    assert send(master, m.RemoveDirectory, LIMITED) is None
    assert send(master, m.Undelete, f"{LIMITED}/f") is None
    assert limits(master) == {LIMITED: 15}


def test_level_3_drops_the_quota():
    master = prepared(3)
    assert as_key(master, m.Rename, "/team/a", "/team/b") is None
    assert as_key(master, m.Delete, "/team/b", recursive=True) is None
    assert as_key(master, m.Undelete, "/team/b") is None
    assert limits(master) == {}


@pytest.mark.parametrize("skip_trash", [False, True])
def test_a_directory_that_the_secret_removes_leaves_no_quota_to_its_successor(skip_trash):
    master = prepared()
    master.do(m.Delete, LIMITED, recursive=True, skip_trash=skip_trash)
    master.put(f"{LIMITED}/large", 100)
    master.do(m.Delete, LIMITED, recursive=True)
    master.do(m.Undelete, LIMITED)
    assert limits(master) == {}


RECREATIONS = {
    "mkdir": lambda master, size: (
        as_key(master, m.MakeDirectory, LIMITED, True)
        or as_key(master, m.CommitFile, f"{LIMITED}/f", *master.content(size), 1)
    ),
    "put": lambda master, size: as_key(master, m.CommitFile, f"{LIMITED}/f", *master.content(size), 1, parents=True),
    "rename": lambda master, size: as_key(master, m.Rename, f"/team/{size}", "/team/a"),
    "copy": lambda master, size: as_key(master, m.Copy, f"/team/{size}", "/team/a", recursive=True),
    "copy in steps": lambda master, size: as_key(master, m.CopyStep, f"/team/{size}", "/team/a", 0, ""),
    "exchange": lambda master, size: (
        as_key(master, m.MakeDirectory, "/team/a", True) or as_key(master, m.Exchange, f"/team/{size}", "/team/a")
    ),
}


@pytest.mark.guarantee("Quotas are exact")
@pytest.mark.parametrize("how", RECREATIONS)
def test_a_quota_applies_to_the_successor_of_a_directory_that_a_key_removed(how):
    master = prepared()
    for size in (15, 16):
        master.put(f"/team/{size}/scratch/f", size)
    assert as_key(master, m.Delete, "/team/a", recursive=True, skip_trash=True) is None
    assert RECREATIONS[how](master, 16) == "quota_exceeded"
    assert RECREATIONS[how](master, 15) is None
    assert limits(master) == {LIMITED: 15}


def test_the_stored_error_names_the_oldest_of_several_waiting_quotas():
    master = prepared()
    master.put("/team/a/archive/f")
    master.do(m.SetQuota, "/team/a/archive", -1, 15)
    for name in ("scratch", "archive"):
        master.put(f"/team/large/{name}/f", 16)
        assert as_key(master, m.Delete, f"/team/a/{name}", recursive=True) is None
    assert as_key(master, m.RemoveDirectory, "/team/a") is None
    assert master.send(m.Copy, "/team/large", "/team/a", recursive=True).details["directory"] == LIMITED


def test_a_key_can_move_a_quota_but_not_replace_it():
    master = prepared()
    master.put("/team/large/f", 16)
    master.put("/team/small/f", 15)
    master.do(m.Delete, f"{LIMITED}/f")
    assert as_key(master, m.Rename, "/team/large", LIMITED, overwrite=True) == "quota_exceeded"
    assert as_key(master, m.Rename, "/team/small", LIMITED, overwrite=True) is None
    assert limits(master) == {LIMITED: 15}
    assert as_key(master, m.Rename, "/team/a", "/team/b") is None
    assert limits(master) == {"/team/b/scratch": 15}


def test_a_copy_step_that_exceeds_a_waiting_quota_creates_nothing():
    master = prepared()
    master.put("/team/large/f", 16)
    assert as_key(master, m.Delete, LIMITED, recursive=True) is None
    assert as_key(master, m.CopyStep, "/team/large", LIMITED, 0, "") == "quota_exceeded"
    assert not master.stat("/team/a").directory_count


def test_a_key_can_exchange_a_directory_that_has_a_quota_with_a_larger_one():
    master = prepared()
    master.put("/team/large/f", 16)
    assert as_key(master, m.Exchange, "/team/large", LIMITED) is None
    assert limits(master) == {"/team/large": 15}


@pytest.mark.parametrize("how", ["replace", "rename", "exchange"])
def test_the_lower_limits_apply_where_a_key_moves_one_quota_onto_another(how):
    master = prepared()
    master.put("/team/other/f")
    master.do(m.SetQuota, "/team/other", 3, 1000)
    assert as_key(master, m.Delete, f"{LIMITED}/f" if how == "replace" else LIMITED, recursive=True) is None
    if how == "exchange":
        master.put(LIMITED)
        assert as_key(master, m.Exchange, "/team/other", LIMITED) is None
    else:
        assert as_key(master, m.Rename, "/team/other", LIMITED, overwrite=True) is None
    assert master.state.parts.quotas == {LIMITED: quotas.Quota(3, 15)}


def test_removing_an_ancestor_with_the_secret_ends_a_waiting_quota():
    master = prepared()
    assert as_key(master, m.Delete, LIMITED, recursive=True) is None
    master.do(m.RemoveDirectory, "/team/a")
    master.put(f"{LIMITED}/large", 100)
    assert limits(master) == {}


def test_the_quotas_of_removed_directories_are_bounded(monkeypatch):
    monkeypatch.setattr(quotas, "REMOVED_MAX", 2)
    master = prepared()
    assert as_key(master, m.Delete, LIMITED, recursive=True) is None
    for path in ("/x", "/y"):
        master.do(m.MakeDirectory, path)
        master.do(m.SetQuota, path, 1)
        master.do(m.Delete, path, recursive=True)
    assert list(master.state.parts.quotas.removed) == [LIMITED, "/y"]
    master.do(m.EmptyTrash)
    master.do(m.MakeDirectory, "/z")
    master.do(m.SetQuota, "/z", 1)
    master.do(m.RemoveDirectory, "/z")
    assert list(master.state.parts.quotas.removed) == [LIMITED]
