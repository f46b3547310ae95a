"""Changes that a real mount has not stored outlive an unmount, a shutdown and an upgrade."""

import os
import shutil
import signal
import sys

import pytest

from dfs import __version__
from dfs.admin.local.process import ProcessIdentity
from dfs.mount import device
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.saved import OUTDATED
from dfs.mount.server import notify
from dfs.testing.cluster import wait_until
from tests.compat.commands import ROOT
from tests.compat.releases import source_of
from tests.support.mount.counting import lift_time_limits_of_daemons
from tests.support.mount.fuse_mounts import TIMEOUT_S, python, servers, why_not_mountable

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() or bool(why_not_mountable()), reason="needs root and FUSE"),
]


@pytest.fixture
def point(pair, request, monkeypatch):
    made = pair.first.with_name(request.node.name.replace("[", "-").strip("]"))
    monkeypatch.setitem(pair.environ, "XDG_STATE_HOME", f"{made}.state")
    return made


@pytest.fixture
def client(pair):
    with pair.cluster.client() as made:
        yield made


def saved(point):
    return list(point.with_suffix(".state").glob("dfs/unsent/*/state"))


def wait_for_event(point, event):
    wait_until(lambda: event in point.with_suffix(".log").read_text(), TIMEOUT_S, f"{event} is logged")


def mount(pair, point, *options):
    pair.dfs("mount", "--path", f"/{point.name}", "-o", ",".join((f"log={point}.log", *options)), str(point))


def unmount_with_a_failed_commit(pair, client, point):
    """Return the supervisor, once it has saved an append that a quota refuses."""
    client.put(b"old ", f"/{point.name}/f", parents=True)
    client.quotas.set(f"/{point.name}", stored_size=15)
    mount(pair, point)
    pair.shell(f"echo more data >> {point}/f || true; umount {point}")
    wait_until(lambda: saved(point), TIMEOUT_S, "the changes are saved")
    return ProcessIdentity.of(servers(point)[0])


@pytest.mark.parametrize("ending", [None, signal.SIGTERM, signal.SIGKILL], ids=["none", "shutdown", "kill"])
def test_a_failed_commit_is_stored_once_after_the_unmount(pair, client, point, ending):
    supervisor = unmount_with_a_failed_commit(pair, client, point)
    if ending:
        wait_for_event(point, "mount_changes_waiting")
        os.killpg(supervisor.pid, ending)
        assert supervisor.wait_exited(TIMEOUT_S)
    client.quotas.clear(f"/{point.name}")
    if ending:
        mount(pair, point)
        pair.dfs("umount", str(point))
    wait_until(lambda: not saved(point), TIMEOUT_S, "the saved changes are sent")
    assert client.read_file(f"/{point.name}/f")[1] == b"old more data\n"


@pytest.mark.full
@pytest.mark.parametrize("outcome", ["stored", "refused"])
def test_dfs_umount_waits_for_the_changes_of_an_earlier_mount_or_warns(pair, client, point, outcome):
    supervisor = unmount_with_a_failed_commit(pair, client, point)
    mount(pair, point)
    if outcome == "stored":
        client.quotas.clear(f"/{point.name}")
    wait_s = TIMEOUT_S if outcome == "stored" else 0
    script = f"from dfs.mount import earlier_mounts as e; e.WAIT_S = {wait_s}; from dfs.cli.main import main; main()"
    output = pair.shell(f"{sys.executable} -P -c '{script}' umount {point} 2>&1")
    assert ("unsent changes of an earlier mount" in " ".join(output.split())) == (outcome == "refused")
    assert client.read_file(f"/{point.name}/f")[1] == (b"old more data\n" if outcome == "stored" else b"old ")
    stop(supervisor)


@pytest.mark.parametrize("offset", [0, 5])
@pytest.mark.parametrize("is_read", [False, True])
def test_a_saved_write_does_not_overwrite_a_later_version(pair, client, point, offset, is_read):
    client.put(b"old  ", path := f"/{point.name}/f", parents=True)
    client.quotas.set(f"/{point.name}", stored_size=25)
    mount(pair, point)
    supervisor = ProcessIdentity.of(servers(point)[0])
    pair.shell(f"printf %030d 1 | dd of={point}/f bs=5 seek={offset // 5} conv=notrunc || true")
    client.put(b"the new", path, overwrite=True)
    pair.shell(f"cat {point}/f; umount {point}" if is_read else f"umount {point}")
    assert supervisor.wait_exited(TIMEOUT_S)
    assert client.read_file(path)[1] == b"the new"
    (copy,) = point.with_suffix(".state").glob("dfs/unsent/copies/*f.superseded-*")
    assert copy.read_bytes() == bytes(offset) + b"%030d" % 1
    assert str(copy) in next(point.with_suffix(".state").glob("dfs/unsent/*/not-applied.log")).read_text()


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
@pytest.mark.parametrize("close", ["sync", "async"])
def test_rsync_does_not_take_a_failed_copy_for_a_stored_one(pair, client, point, tmp_path, close):
    (source := tmp_path / "f").write_bytes(b"x" * 1000)
    os.utime(source, (1000, 1000))
    client.make_directory(f"/{point.name}")
    client.quotas.set(f"/{point.name}", stored_size=100)
    mount(pair, point, f"close={close}")
    move = f"! rsync -a --remove-source-files {source} {point}"
    pair.shell(f"! cp -a {source} {point} && {move}")
    pair.dfs("mount", "--restart", str(point))
    pair.shell(move)
    assert source.exists()
    client.quotas.clear(f"/{point.name}")
    assert pair.shell(f"sync {point}/f && stat -c %Y {point}/f") == "1000\n"
    pair.dfs("umount", str(point))


@pytest.mark.full
def test_the_failed_write_of_an_append_only_key_is_superseded(pair, client, point, tmp_path):
    client.make_directory(root := f"/{point.name}")
    client.quotas.set(root, stored_size=100)
    pair.dfs("key", "create", "adder", "--path", root, "--rights", "read,list,append", "-o", f"{tmp_path}/key")
    pair.dfs("mount", "-o", f"key_file={tmp_path}/key,log={point}.log", str(point))
    supervisor = ProcessIdentity.of(servers(point)[0])
    pair.shell(f"printf %0100d 1 | dd of={point}/f || true")
    client.put(b"later", f"{root}/f", overwrite=True)
    pair.shell(f"umount {point}")
    assert supervisor.wait_exited(TIMEOUT_S)
    (copy,) = point.with_suffix(".state").glob("dfs/unsent/copies/*")
    assert (client.read_file(f"{root}/f")[1], copy.read_bytes()) == (b"later", b"%0100d" % 1)


def stop(supervisor):
    supervisor.send(signal.SIGTERM)
    assert supervisor.wait_exited(TIMEOUT_S)


@pytest.mark.full
def test_saved_changes_that_may_have_been_stored_are_not_applied_again(pair, client, point):
    stop(unmount_with_a_failed_commit(pair, client, point))
    (saved(point)[0].parent / OUTDATED).touch()
    client.quotas.clear(f"/{point.name}")
    client.append(b"more data\n", f"/{point.name}/f")  # as the interrupted attempt has done
    mount(pair, point)
    pair.dfs("umount", str(point))
    wait_until(lambda: not saved(point), TIMEOUT_S, "the saved changes are dealt with")
    assert client.read_file(f"/{point.name}/f")[1] == b"old more data\n"
    for command in "mount", "umount":
        assert "were not applied" in pair.shell(f"{sys.executable} -P -m dfs {command} {point} 2>&1")
    assert any(entry.path.startswith(f"/{point.name}/f.lost-") for entry in client.list_trash())


@pytest.mark.full
def test_saved_changes_are_not_sent_to_another_cluster_of_the_same_name(pair, client, point, monkeypatch):
    stop(unmount_with_a_failed_commit(pair, client, point))
    client.quotas.clear(f"/{point.name}")
    with monkeypatch.context() as patch:
        patch.setattr(pair.cluster.masters[0].state.parts.lineage, "content_salt", 1)
        mount(pair, point)
        wait_for_event(point, "recreated")
        assert client.read_file(f"/{point.name}/f")[1] == b"old "
    pair.dfs("umount", str(point))
    wait_until(lambda: not saved(point), TIMEOUT_S, "the saved changes are sent")


@pytest.mark.full
def test_a_mount_that_is_stopped_while_a_program_writes_keeps_every_closed_file(pair, client, point):
    client.make_directory(f"/{point.name}")
    mount(pair, point, "close=async")
    supervisor = ProcessIdentity.of(servers(point)[0])
    script = f"""
import contextlib, itertools, os, pathlib
with contextlib.suppress(OSError):
    for number in itertools.count():
        pathlib.Path(str(number)).write_text("data")
        if number == 20:
            os.kill({supervisor.pid}, 15)
print(number)
"""
    count = int(python(pair, point, script))
    assert supervisor.wait_exited(TIMEOUT_S)
    assert {str(n) for n in range(count)} <= {one.path for one in client.list(f"/{point.name}") if one.size == 4}


@pytest.mark.full
def test_removing_the_saved_changes_gives_them_up(pair, client, point):
    supervisor = unmount_with_a_failed_commit(pair, client, point)
    (directory,) = point.with_suffix(".state").glob("dfs/unsent/*")

    def remove():  # an attempt in progress can create a file before the directory itself is removed
        shutil.rmtree(directory, ignore_errors=True)
        return not directory.exists()

    wait_until(remove, TIMEOUT_S, "the directory is removed")
    assert supervisor.wait_exited(TIMEOUT_S)
    assert "mount_bytes_lost" in point.with_suffix(".log").read_text()


@pytest.mark.full
def test_a_mount_of_release_0_4_is_upgraded_with_its_deferred_changes(
    pair, client, point, tmp_path, tmp_path_factory, monkeypatch
):
    (installed := tmp_path / "installed").symlink_to(source_of("79159725", tmp_path_factory))
    lift_time_limits_of_daemons(tmp_path, monkeypatch)
    client.make_directory(f"/{point.name}")
    with monkeypatch.context() as patch:
        patch.setitem(pair.environ, "PYTHONPATH", f"{installed}:{tmp_path}:{ROOT}")
        mount(pair, point, "close=async")
    pair.shell("mkdir d; for n in $(seq 20); do echo $n > d/$n; echo more >> d/$n; done; mv d/1 d/one", cwd=point)
    assert pair.cluster.masters[0].state.parts.namespace.find(f"/{point.name}/d").entries.get("one") is None
    installed.unlink()
    pair.dfs("mount", "--restart", str(point))
    assert pair.shell("cat d/one; sync .", cwd=point) == "1\nmore\n"
    pair.dfs("umount", str(point))
    assert f"version={__version__}" in point.with_suffix(".log").read_text()
    found = {one.path: client.read_file(f"/{point.name}/d/{one.path}")[1] for one in client.list(f"/{point.name}/d")}
    assert found == {str(n) if n > 1 else "one": b"%d\nmore\n" % n for n in range(1, 21)}


@pytest.mark.full
def test_a_notification_after_the_unmount_is_ignored(tmp_path):
    with os.fdopen(device.mount(tmp_path, "ended"), "wb", buffering=0) as connection:
        notification = k.invalidate_inode(k.ROOT, with_pages=False)
        with pytest.raises(OSError, match="Invalid argument"):
            notify(connection.fileno(), [b"malformed"])
        device.detach(tmp_path)
        notify(connection.fileno(), notification)


@pytest.mark.full
def test_a_copy_without_room_fails_the_unmount_and_is_stored_after_it(pair, client, point, monkeypatch):
    monkeypatch.setitem(pair.environ, "XDG_STATE_HOME", os.devnull)
    directory = f"/{point.name}"
    client.make_directory(directory)
    client.quotas.set(directory, stored_size=15)
    mount(pair, point)
    pair.shell("echo too much data > f || true", point)
    wait_for_event(point, "mount_commit_failed")
    client.put(b"later", f"{directory}/f", overwrite=True)
    wait_until(lambda: (point / "f").read_bytes() == b"later", TIMEOUT_S, "the later version is visible")
    with pytest.raises(AssertionError, match=r"still mounted.*quota.*/f\.superseded-"):
        pair.dfs("umount", str(point))
    supervisor = ProcessIdentity.of(servers(point)[0])
    pair.dfs("umount", "--lazy", str(point))
    wait_for_event(point, "mount_changes_waiting")
    client.quotas.clear(directory)
    assert supervisor.wait_exited(TIMEOUT_S)
    (copy,) = (entry.path for entry in client.list_trash() if entry.path.startswith(f"{directory}/f.superseded-"))
    assert client.read_file(client.undelete(copy).path)[1] == b"too much data\n"
