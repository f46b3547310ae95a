"""The node plugin and the mount service on real mounts, without Kubernetes. `make kubernetes` adds the kubelet."""

import contextlib
import errno
import os
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from dfs.errors import FileLocked
from dfs.mount.device import is_mounted
from dfs.testing.cluster import wait_until
from tests.support.csi import writer
from tests.support.csi.client import MIB, capability, code_of, pairs
from tests.support.csi.driver import ROOT, WAIT_S
from tests.support.mount.fuse_mounts import why_not_mountable

REASON = "bind mounts need root" if os.geteuid() else why_not_mountable()
pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(REASON), reason=REASON)]


@pytest.fixture
def volume(client, tmp_path):
    """The ID of a volume of 64 MiB."""
    client.make_directory(data_of(tmp_path.name), parents=True)
    client.quotas.set(data_of(tmp_path.name), stored_size=64 * MIB)
    return tmp_path.name


def data_of(volume):
    return f"{ROOT}/{volume}/data"


def shell(directory, script):
    """A call that hangs must not be in this process."""
    command = ["sh", "-c", f'cd "$1" && {script}', "sh", directory]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)


def read(client, path):
    return client.read_file(path)[1] if client.exists(path) else None


def overfill(driver, client, volume):
    """Leave a mount with data that the quota refuses, and return it."""
    client.quotas.set(data_of(volume), stored_size=MIB)
    driver.stage(volume)
    done = shell(driver.publish(volume, "pod"), "head -c 2M /dev/zero | dd of=big bs=2M iflag=fullblock")
    assert os.strerror(errno.EDQUOT) in done.stderr
    return bytes(2 * MIB)


@contextlib.contextmanager
def writing(client, volume, target, local):
    """Run the writer while another client changes its directory. Yield a check that it is alive and has its lock."""
    process = subprocess.Popen([sys.executable, writer.__file__, target, local], stdout=subprocess.PIPE, text=True)
    log, stop = f"{data_of(volume)}/log", threading.Event()

    def count():
        assert process.poll() is None, "the writer has failed"
        return int((local / "count").read_text()) if (local / "count").exists() else 0

    def check():
        before = count()
        wait_until(lambda: count() > before + 3, WAIT_S, "the writer continues")
        with pytest.raises(FileLocked), client.lock(log, timeout_s=0):
            pass

    def change_directory():
        while not stop.wait(writer.PAUSE_S):
            client.make_directory(f"{data_of(volume)}/other")
            client.remove_directory(f"{data_of(volume)}/other")

    with ThreadPoolExecutor() as pool:
        changes = pool.submit(change_directory)
        try:
            check()
            yield check
            (local / "stop").touch()
            output, _ = process.communicate(timeout=WAIT_S)
        finally:
            stop.set()
            process.kill()
    changes.result()
    assert process.returncode == 0
    assert read(client, log) == writer.content(int(output))


def last_pid(driver, field):
    return int(re.findall(rf" mounted .* {field}=(\d+)", driver.log_of("mounts"))[-1])


@pytest.mark.parametrize("options", ["close=sync", pytest.param("close=async", marks=pytest.mark.full)])
def test_a_writer_survives_the_end_of_each_process(options, driver, client, volume, tmp_path):
    driver.stage(volume, options)
    with writing(client, volume, driver.publish(volume, "pod", options), tmp_path) as check:
        for number in (signal.SIGKILL, signal.SIGTERM):
            for role in ("node", "mounts"):
                driver.stop(role, number)
                driver.start(role)
                driver.wait_ready()
                check()
        for field, number in (("holder_pid", signal.SIGKILL), ("pid", signal.SIGKILL), ("pid", signal.SIGTERM)):
            os.kill(old := last_pid(driver, field), number)
            wait_until(lambda: last_pid(driver, field) != old, WAIT_S, "another daemon runs")  # noqa: B023
            check()
    assert "mount_lost" not in driver.log_of("mounts")
    driver.unpublish(volume, "pod")
    driver.unstage(volume)
    wait_until(lambda: not any((driver.state / "volumes").iterdir()), WAIT_S, "the node has forgotten the volume")


@pytest.mark.full
def test_the_plugin_serves_the_mounts_while_the_mount_service_stays_away(driver, client, volume, tmp_path):
    driver.stage(volume)
    with writing(client, volume, driver.publish(volume, "pod"), tmp_path) as check:
        driver.stop("mounts")
        driver.wait_metric("mount_service_up", 0)
        check()
        assert is_mounted(driver.publish(volume, "second"))
        driver.start("mounts")
        driver.wait_metric("mount_service_up", 1)
        check()


def test_calls_can_be_repeated_and_no_pod_gets_an_unmounted_directory(driver, client, volume):
    assert code_of(driver.publish, volume, "pod") == "FAILED_PRECONDITION"
    for _ in range(2):
        driver.stage(volume)
        pod, reader = driver.publish(volume, "pod"), driver.publish(volume, "reader", readonly=True)
    assert code_of(driver.stage, volume, "nocto") == code_of(driver.publish, volume, "reader") == "ALREADY_EXISTS"
    driver.publish(volume, "pod", volume_capability=capability(mode=3))  # the first of [ReadOnlyMany, ReadWriteMany]
    assert shell(pod, "head -c 1M /dev/zero >file").returncode == 0
    assert os.strerror(errno.EROFS) in shell(reader, "test -s file && touch other").stderr
    found = driver.statistics(volume, "pod")
    assert (found.usage[0].total, found.usage[0].used, found.volume_condition.abnormal) == (64 * MIB, MIB, False)
    assert code_of(driver.unstage, volume) == "FAILED_PRECONDITION"
    for _ in range(2):
        driver.unpublish(volume, "pod")
        driver.unpublish(volume, "reader")
        driver.unstage(volume)
    assert [pod.exists(), reader.exists(), is_mounted(driver.staging_path(volume))] == [False] * 3
    assert code_of(driver.statistics, volume, "pod") == "NOT_FOUND"
    assert code_of(driver.stage, "missing") == code_of(driver.stage, "..") == "NOT_FOUND"
    assert code_of(driver.stage, volume, volume_context=pairs({"path": "/"})) == "INVALID_ARGUMENT"
    assert code_of(driver.stage, volume, staging_target_path="relative") == "INVALID_ARGUMENT"
    wait_until(lambda: not any((driver.state / "volumes").iterdir()), WAIT_S, "the node has forgotten all volumes")
    assert code_of(driver.publish, "missing", "pod") == "FAILED_PRECONDITION"
    assert not pod.exists()


@pytest.mark.full
def test_after_the_loss_of_both_pods_publish_remounts_and_unpublish_works(driver, volume):
    driver.stage(volume)
    old = driver.publish(volume, "old")
    assert shell(old, "echo kept >file").returncode == 0
    driver.stop("node")
    driver.stop("mounts")
    driver.start("node")
    assert code_of(driver.publish, volume, "new") == "UNAVAILABLE"
    assert not (driver.base / "new").exists()
    assert driver.statistics(volume, "old").volume_condition.abnormal
    driver.start("mounts")
    driver.wait_ready()
    assert shell(driver.publish(volume, "new"), "cat file").stdout == "kept\n"
    for pod in ("old", "new"):
        driver.unpublish(volume, pod)
    driver.unstage(volume)
    assert not old.exists()


@pytest.mark.full
def test_a_full_volume_is_unstaged_and_its_data_arrives_once_there_is_room(driver, client, volume):
    content = overfill(driver, client, volume)
    found = driver.statistics(volume, "pod")
    assert ("big" in found.volume_condition.message, found.usage[0].available) == (True, 0)
    driver.unpublish(volume, "pod")
    driver.unstage(volume)
    driver.wait_metric("saved_changes", 1)
    driver.stage(volume)
    driver.publish(volume, "next", readonly=True)  # a writer would supersede the data
    assert "lacks some changes" in driver.statistics(volume, "next").volume_condition.message
    driver.unpublish(volume, "next")
    driver.unstage(volume)
    driver.stop("node")
    driver.stop("mounts")
    client.quotas.set(data_of(volume), stored_size=64 * MIB)
    driver.start("mounts", "node")
    driver.wait_metric("saved_changes", 0)
    assert read(client, f"{data_of(volume)}/big") == content


@pytest.mark.full
def test_a_shutdown_saves_dirty_data_which_is_sent_without_a_mount(driver, client, volume):
    content = overfill(driver, client, volume)
    driver.stop("mounts", signal.SIGTERM)
    assert is_mounted(driver.staging_path(volume))
    driver.stop("node", signal.SIGTERM)
    driver.start("node")
    driver.wait_metric("saved_changes", 1)
    client.quotas.set(data_of(volume), stored_size=64 * MIB)
    driver.start("mounts")
    wait_until(lambda: read(client, f"{data_of(volume)}/big") == content, WAIT_S, "the data is stored")


@pytest.mark.full
def test_saved_changes_are_not_sent_while_the_plugin_can_hand_over_their_mount(driver, client, volume):
    content = overfill(driver, client, volume)
    driver.stop("mounts", signal.SIGTERM)
    os.kill(driver.pid("node"), signal.SIGSTOP)
    client.quotas.set(data_of(volume), stored_size=64 * MIB)
    driver.start("mounts")
    wait_until(driver.service_answers, WAIT_S, "the service has scanned for saved changes")
    assert not subprocess.run(["pgrep", "--parent", str(driver.pid("mounts"))], capture_output=True, check=False).stdout
    os.kill(driver.pid("node"), signal.SIGCONT)
    assert shell(driver.base / "pod", "echo more >>big && sync big").returncode == 0
    assert read(client, f"{data_of(volume)}/big") == content + b"more\n"
    driver.wait_metric("saved_changes", 0)


@pytest.mark.full
def test_before_linux_6_9_a_killed_mount_service_breaks_its_mounts_but_loses_no_data(driver, client, volume):
    driver.stop("mounts")
    driver.start("mounts", can_resend=False)
    wait_until(driver.service_answers, WAIT_S, "the service runs")
    content = overfill(driver, client, volume)
    driver.stop("mounts")
    client.quotas.set(data_of(volume), stored_size=64 * MIB)
    driver.start("mounts", can_resend=False)
    wait_until(lambda: read(client, f"{data_of(volume)}/big") == content, WAIT_S, "the data is stored")
    assert shell(driver.base / "pod", "touch file").returncode != 0
    assert shell(driver.publish(volume, "new"), "touch file").returncode == 0


@pytest.mark.full
def test_an_outage_blocks_neither_statistics_nor_the_removal_of_a_pod(driver, cluster, volume):
    driver.stage(volume)
    driver.publish(volume, "pod")
    total = driver.statistics(volume, "pod").usage[0].total
    cluster.stop("m1")
    try:
        found = driver.statistics(volume, "pod")
        assert (found.usage[0].total, found.volume_condition.abnormal) == (total, True)
        driver.unpublish(volume, "pod")
        wait_until(lambda: code_of(driver.unstage, volume) == "OK", 2 * WAIT_S, "the volume is unstaged")
    finally:
        cluster.up()
        cluster.wait_settled()


@pytest.mark.full
def test_a_static_volume_has_only_the_rights_of_its_own_key(driver, client):
    client.put(b"text", "/projects/web/index.html", parents=True)
    secrets = pairs({"key": client.keys.key_file(client.keys.create("web", "/projects", "read,list")).to_text()})
    outside = pairs({"path": ROOT})
    assert code_of(driver.stage, "other", secrets=secrets, volume_context=outside) == "PERMISSION_DENIED"
    assert code_of(driver.stage, "other", secrets=pairs({"key": "x"}), volume_context=outside) == "INVALID_ARGUMENT"
    assert code_of(driver.stage, "provisioned", secrets=secrets) == "INVALID_ARGUMENT"  # not the key's whole directory
    context = pairs({"path": "/projects/web"})
    driver.stage("web", secrets=secrets, volume_context=context)
    for _ in range(2):
        pod = driver.publish("web", "pod", volume_context=context)
    driver.stop("mounts")
    driver.start("mounts")
    done = shell(pod, "cat index.html && touch new")
    assert (done.stdout, os.strerror(errno.EROFS) in done.stderr) == ("text", True)
    driver.unpublish("web", "pod")
    driver.unstage("web")
    secret = secrets[0]["value"].partition("secret = ")[2].split()[0]
    assert secret not in driver.log_of("node") + driver.log_of("mounts")


def test_a_publication_must_match_its_staging(driver, client, volume):
    """As with a copied PersistentVolume that has the same `volumeHandle`."""

    def refusal(call, *arguments, **fields):
        with pytest.raises(grpc.RpcError) as raised:
            call(*arguments, **fields)
        assert raised.value.code().name == "FAILED_PRECONDITION"
        return raised.value.details()

    keys = client.keys.create("payroll", "/payroll", "read,list,write"), client.keys.create("audit", "/", "read,list")
    own, other = ({"secrets": pairs({"key": client.keys.key_file(key).to_text()})} for key in keys)
    payroll, website = ({"volume_context": pairs({"path": path})} for path in ("/payroll", "/website"))
    driver.stage("site", "nocto", "noexec", **own, **payroll)
    driver.stage(volume)
    assert "another path" in refusal(driver.publish, "site", "pod", "nocto,noexec", **website)
    assert "another path" in refusal(driver.publish, "site", "pod", "nocto,noexec")
    assert "another path" in refusal(driver.publish, volume, "pod", **payroll)
    assert "another access key" in refusal(driver.publish, "site", "pod", "nocto,noexec", **payroll, **other)
    assert "another access key" in refusal(driver.stage, "site", "nocto", "noexec", **payroll, **other)
    assert "mount options" in refusal(driver.publish, "site", "pod", **payroll)
    assert "mount options" in refusal(driver.publish, volume, "pod", "ro")
    assert not (driver.base / "pod").exists()
    rotated = pairs({"key": client.keys.key_file(client.keys.rotate("payroll")).to_text()})
    driver.stage("site", "nocto", "noexec", secrets=rotated, **payroll)
    added = pairs({"path": "/payroll/", "csi.storage.k8s.io/ephemeral": "false"})
    assert shell(driver.publish("site", "pod", "noexec,nocto", volume_context=added), "touch file").returncode == 0


@pytest.mark.full
def test_the_statistics_have_the_inodes_and_notice_a_deleted_directory(driver, client, volume):
    client.quotas.set(data_of(volume), stored_size=MIB, names=100)
    driver.stage(volume)
    assert shell(driver.publish(volume, "pod"), "mkdir one && touch one/two").returncode == 0
    inodes = driver.statistics(volume, "pod").usage[1]
    assert (inodes.unit, inodes.total, inodes.used, inodes.available) == (2, 100, 2, 98)
    client.delete(data_of(volume), recursive=True)
    wait_until(lambda: driver.statistics(volume, "pod").volume_condition.abnormal, WAIT_S, "the volume is abnormal")
