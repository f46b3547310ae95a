"""Pods with `hostUsers: false`, whose volumes are ID-mapped mounts. A local directory is the reference."""

import json
import os
import re
import stat
import subprocess
import sys

import pytest

from dfs.csi.bind_mount import bind
from dfs.mount.device import Mount, detach_all
from dfs.mount.fuse.credentials import CAP_FSETID, has_capability, is_owner_or_root, may_control_mount, may_keep_setgid
from dfs.mount.fuse.protocol import NO_ID, Header
from dfs.net.parts import NewAttributes
from dfs.testing.cluster import wait_until
from tests.support.csi import pod
from tests.support.csi.driver import ROOT, WAIT_S, running_driver
from tests.support.mount.fuse_mounts import why_not_mountable


def why_not_mappable():
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) < (6, 12):
        return "ID-mapped mounts of FUSE need Linux 6.12"
    return "ID-mapped mounts need root" if os.geteuid() else why_not_mountable()


REASON = why_not_mappable()
pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(REASON), reason=REASON)]
TRUSTED = ("trusted.given", b"value")


@pytest.fixture(scope="module", autouse=True)
def _mappable_disk(tmp_path_factory):
    command = [sys.executable, pod.__file__, "mapped", "idle", tmp_path_factory.mktemp("disk")]
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=WAIT_S, check=False)
    if done.returncode:
        pytest.skip(f"a local directory cannot be ID-mapped either: {done.stderr.splitlines()[-1]}")


def new_volume(client, name, *, has_cases=False):
    """An access key can store neither set-id bits nor trusted attributes, so the cluster secret prepares the cases."""
    data = f"{ROOT}/{name}/data"
    client.make_directory(data, parents=True)
    client.set_attributes(data, NewAttributes(mode=0o777))
    for path, (_, mode, _) in pod.CASES.items() if has_cases else ():
        if stat.S_ISDIR(mode):
            client.make_directory(f"{data}/{path}")
        else:
            client.put(b"old", f"{data}/{path}")
        new = NewAttributes(stat.S_IMODE(mode), 1000, pod.FS_GROUP, xattrs=(TRUSTED,))
        client.set_attributes(f"{data}/{path}", new)
    return name


def new_local_directory(directory):
    directory.mkdir()
    directory.chmod(0o777)
    for name, (_, mode, _) in pod.CASES.items():
        path = directory / name
        if stat.S_ISDIR(mode):
            path.mkdir()
        else:
            path.write_bytes(b"old")
        os.chown(path, 1000, pod.FS_GROUP)
        os.setxattr(path, *TRUSTED)
        path.chmod(stat.S_IMODE(mode))
    return directory


def run(mode, scenario, *directories):
    command = [sys.executable, pod.__file__, mode, scenario, *directories]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, timeout=WAIT_S, check=True).stdout)


def differences(found, expected):
    return {case: (found[case], expected[case]) for case in expected if found[case] != expected[case]}


def replace_mount_service(driver, **options):
    driver.stop("mounts")
    driver.start("mounts", **options)
    wait_until(driver.service_answers, WAIT_S, "the service runs")


def publish_as_kubelet(driver, volume, uid, *, has_user_namespace):
    """Return the name of the target. As with the kubelet, the file `userns` appears after the publication."""
    target = f"pods/{uid}/volumes/kubernetes.io~csi/{volume}/mount"
    (driver.base / target).parent.mkdir(parents=True)
    driver.publish(volume, target)
    if has_user_namespace:
        (driver.base / f"pods/{uid}/userns").write_text("{}")
    return target


def test_a_mapped_volume_behaves_as_a_mapped_local_directory(driver, client, tmp_path):
    expected = run("mapped", "operations", new_local_directory(tmp_path / "local"))
    driver.stage(volume := new_volume(client, "mapped", has_cases=True))
    expected["chown to nothing by other"][0] = "None"  # no mount can refuse it; see `AttributeRequests._set`
    for user in pod.USERS:  # the masters clear the set-id bits of every file that an access key changes
        expected[f"write without group execution by {user}"][1] = "100666 1000:2000"
    assert differences(run("mapped", "operations", driver.publish(volume, "pod")), expected) == {}
    created = client.stat(f"{ROOT}/{volume}/data/create by other/new")
    assert (created.uid, created.gid) == (1001, pod.FS_GROUP), "the cluster stores the IDs that the pod sees"


def test_a_mapped_read_only_volume_behaves_as_a_read_only_local_directory(driver, client, tmp_path):
    local = new_local_directory(tmp_path / "local")
    bind(Mount(local, "", "", "rw", 0), local, is_read_only=True)
    try:
        expected = run("mapped", "operations", local)
    finally:
        detach_all(local)
    assert expected["create by root"][0] == "'EROFS'"
    driver.stage(volume := new_volume(client, "read-only", has_cases=True))
    assert differences(run("mapped", "operations", driver.publish(volume, "pod", readonly=True)), expected) == {}


@pytest.mark.full
@pytest.mark.parametrize("mode", ["host", "nested"])
def test_other_pods_notice_no_difference_from_a_mount_that_cannot_be_mapped(driver, client, mode):
    """The earlier mount is also one that a new daemon takes over."""
    replace_mount_service(driver, can_map_ids=False)
    driver.stage(earlier := new_volume(client, f"{mode}-earlier", has_cases=True))
    replace_mount_service(driver)
    driver.stage(later := new_volume(client, f"{mode}-later", has_cases=True))
    expected = run(mode, "operations", driver.publish(earlier, "earlier"))
    assert differences(run(mode, "operations", driver.publish(later, "later")), expected) == {}


def test_mapped_pods_on_two_nodes_can_create_the_same_files(cluster, driver, client):
    driver.stage(volume := new_volume(client, "race"))
    with running_driver(cluster.access, "node", "mounts") as other:
        other.stage(volume)
        written = run("mapped", "race", driver.publish(volume, "pod"), other.publish(volume, "pod"))
    assert written == ["{4}", "{4}"]


def test_the_root_of_a_mapped_pod_has_no_power_over_an_unmapped_owner(driver, client):
    """CREATE asks this if another node has just created the file, because the kernel has then checked nothing."""
    driver.stage(volume := new_volume(client, "unmapped"))
    command = [sys.executable, pod.__file__, "mapped", "idle", driver.publish(volume, "pod")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        for uid in (0, NO_ID):
            root = Header(0, 0, 0, 0, uid, uid, process.pid)
            assert is_owner_or_root(root, pod.ID_COUNT - 1)
            assert not is_owner_or_root(root, pod.ID_COUNT)
        process.communicate(timeout=WAIT_S)


def test_a_caller_that_is_not_visible_has_no_privileges():
    unknown = Header(0, 0, 0, 0, NO_ID, NO_ID, 0)
    assert not may_control_mount(unknown)
    assert not has_capability(unknown, CAP_FSETID)
    assert not is_owner_or_root(unknown, 0)
    assert not may_keep_setgid(unknown, 0)


def test_only_the_root_of_the_host_reads_control_attributes_also_after_a_takeover(driver, client):
    driver.stage(volume := new_volume(client, "control"))
    target = driver.publish(volume, "pod")
    replace_mount_service(driver)
    assert run("host", "control", target) == {"root": "b''", "owner": "'ENOTSUP'"}
    assert run("mapped", "control", target) == {"root": "'ENOTSUP'", "owner": "'ENOTSUP'"}


def test_the_volume_condition_explains_a_mount_that_cannot_be_mapped(driver, client):
    def condition(uid, *, has_user_namespace):
        target = publish_as_kubelet(driver, volume, uid, has_user_namespace=has_user_namespace)
        found = driver.statistics(volume, target).volume_condition
        driver.unpublish(volume, target)
        return found

    replace_mount_service(driver, can_map_ids=False)
    driver.stage(volume := new_volume(client, "condition"))
    replace_mount_service(driver)
    assert not condition("ordinary", has_user_namespace=False).abnormal
    found = condition("refused", has_user_namespace=True)
    assert found.abnormal
    assert "`hostUsers: false`" in found.message
    driver.unstage(volume)
    driver.stage(volume)
    assert not condition("accepted", has_user_namespace=True).abnormal
