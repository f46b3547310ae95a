"""Data that the trash cannot take is kept on the local disk."""

import os
import shutil

import pytest

from dfs import errors
from dfs.mount import device, earlier_mounts
from tests.support.mount.machine import refuse


def copies(home):
    return list(home.glob(".local/state/dfs/unsent/copies/*"))


@pytest.mark.parametrize("failed", [[(0,)], [(0, 100_000)]], indirect=True)
@pytest.mark.parametrize("cause", ["supersede", "lose_version"])
@pytest.mark.parametrize("obstacle", ["names", "stored_size", "no trash"])
def test_the_data_is_copied_and_hides_no_later_version(
    cluster, failed, other, monkeypatch, isolated_home, cause, obstacle
):
    draft = failed.server.read(failed.open())
    failed.supersede()
    if obstacle == "no trash":
        for master in cluster.masters:
            monkeypatch.setattr(master.state.parts, "trash_keep_ms", 0)
    else:
        other.quotas.set("/", **{obstacle: 1})
    try:
        if cause == "lose_version":
            failed.lose_version()
        assert failed.warning() == repr(failed.path)
    finally:
        other.quotas.clear("/")
    assert failed.server.read(failed.open()) == b"later"
    (copy,) = copies(isolated_home)
    assert (copy.read_bytes(), copy.stat().st_mode & 0o777) == (draft, 0o600)
    assert failed.path[1:] in copy.name
    assert [str(copy.parent) in warning for warning in earlier_mounts.retry()] == [True]
    copy.unlink()
    assert not list(earlier_mounts.retry())


@pytest.mark.parametrize("obstacle", ["full", "not a directory", "on a mount", "write error"])
def test_superseded_data_waits_if_the_local_disk_refuses_it_too(failed, monkeypatch, isolated_home, obstacle):
    failed.supersede_without_room()
    with monkeypatch.context() as patch:
        if obstacle == "full":
            usage = shutil.disk_usage(isolated_home)._replace(free=100)
            patch.setattr(shutil, "disk_usage", lambda _: usage)
        elif obstacle == "on a mount":
            patch.setattr(device, "mounts", lambda: [device.Mount(isolated_home, "", "", "", 0)])
        elif obstacle == "write error":
            patch.setattr("dfs.mount.handover.local_copies._write", refuse)
        else:
            patch.setenv("XDG_STATE_HOME", os.devnull)
        with pytest.raises(errors.QuotaExceeded):
            failed.warning()
    assert not copies(isolated_home)
    assert failed.warning()
    assert [copy.read_bytes() for copy in copies(isolated_home)] == [b"draft"]
