"""The steps of scenarios.py that test the CSI driver with the real kubelet."""

import contextlib
import hashlib
import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.csi import writer
from tests.support.csi.client import MIB
from tests.support.kubernetes import claims, kubectl
from tests.support.kubernetes.claims import APPLICATIONS, GROUP, IN_APPLICATIONS, USER, shell, wait_for
from tests.support.kubernetes.components import NODE_NAME
from tests.support.kubernetes.load import Load
from tests.support.kubernetes.pods import NAMESPACE
from tests.support.kubernetes.release import CHART, IN_NAMESPACE, NAME, Release

# Keeps changing a directory from another client, so that a killed daemon is often in the middle of an invalidation.
CHANGE_DIRECTORY = """
import select, sys
from dfs.client import DfsClient
with DfsClient.connect() as client:
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        client.make_directory(sys.argv[1])
        client.remove_directory(sys.argv[1])
"""
APPEND_RECORD = """
import os, sys
fd = os.open("/volume/log", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
os.write(fd, sys.argv[1].encode())
try:
    os.fsync(fd)
except OSError as error:
    print(error.strerror, end="")
"""


def _enable(release: Release) -> None:
    if "csi" not in release.values:
        claims.create_namespace(NAMESPACE, "privileged")
        claims.create_namespace(APPLICATIONS, "restricted")
        release.values["csi"] = claims.driver_values()
        release.upgrade()
    claims.wait_for_driver()


def _data(volume_id: str) -> str:
    return f"/volumes/{volume_id}/data"


def share_volume(release: Release, load: Load) -> None:
    """Two pods without root share a new claim through their fsGroup. A pod whose volume is missing does not start."""
    _enable(release)
    volume_id = claims.provision("shared", 64 * MIB)
    claims.bind("missing", {"driver": f"{NAME}.csi", "volumeHandle": "missing"})
    claims.create_pod("waiting", "missing")
    for pod in ("first", "second"):
        claims.start_pod(pod, "shared")
    shell("first", "echo hello >/volume/file")
    seen = shell("second", "cat /volume/file; stat -c %u:%g /volume/file; df -BM --output=size /volume | tail -n 1")
    assert seen.split() == ["hello", f"{USER}:{GROUP}", "64M"], seen
    assert release.dfs("cat", f"{_data(volume_id)}/file") == "hello\n"
    events = ("kubectl", "get", "events", IN_APPLICATIONS, "--field-selector=involvedObject.name=waiting")
    wait_for(lambda: "code = NotFound" in kubectl.run(*events), "the kubelet reports the missing volume")
    assert claims.phase("waiting") == "Pending"
    wait_for(lambda: _volume_metric("capacity_bytes", "shared") == 64 * MIB, "the kubelet exports the capacity")
    assert _volume_metric("inodes", "shared") == 64 * MIB // 16384
    assert _volume_metric("inodes_used", "shared") > 0
    claims.delete_pods("waiting", "first", "second")


def _volume_metric(name: str, claim: str) -> float:
    """Return 0 if the kubelet does not export it."""
    text = kubectl.run("kubectl", "get", f"--raw=/api/v1/nodes/{NODE_NAME}/proxy/metrics")
    series = f'kubelet_volume_stats_{name}{{namespace="{APPLICATIONS}",persistentvolumeclaim="{claim}"}} '
    return next((float(line.removeprefix(series)) for line in text.splitlines() if line.startswith(series)), 0)


def user_namespace(release: Release, load: Load) -> None:
    """A pod with `hostUsers: false` writes to a volume. Its file has the same owner as that of any other pod."""
    handlers = kubectl.get("node", NODE_NAME)["status"].get("runtimeHandlers", ())
    if not any(handler.get("features", {}).get("userNamespaces") for handler in handlers):
        print("  skipped: user namespaces need containerd 2 and runc 1.2")
        return
    _enable(release)
    claims.provision("mapped", 64 * MIB)
    claims.start_pod("mapped", "mapped", hostUsers=False)
    claims.start_pod("unmapped", "mapped")
    assert shell("mapped", "cat /proc/self/uid_map").split()[1] != "0"
    shell("mapped", "echo hello >/volume/file")
    for pod in ("mapped", "unmapped"):
        assert shell(pod, "cat /volume/file; stat -c %u:%g /volume/file").split() == ["hello", f"{USER}:{GROUP}"]
    claims.delete_pods("mapped", "unmapped")


def disturb_driver(release: Release, load: Load) -> None:
    """Replace or kill each part of the driver under a writer with dirty data and a lock. It gets no error."""
    _enable(release)
    data = _data(claims.provision("written", 1024 * MIB))
    claims.start_pod("writer", "written", ("python", "-c", Path(writer.__file__).read_text(), "/volume", "/tmp"))

    def count() -> int:
        assert claims.phase("writer") == "Running", kubectl.run("kubectl", "logs", "writer", IN_APPLICATIONS)
        return int(shell("writer", "cat /tmp/count 2>/dev/null || echo 0"))

    def check(event: str) -> None:
        claims.wait_for_driver()
        before = count()
        wait_for(lambda: count() > before, "the writer continues")
        release.dfs("lock", "--nonblock", "--conflict-exit-code=0", f"{data}/log", "--", "false")
        print(f"  {event}: the writer has its lock and has written {before} blocks")

    check("at the start")
    with _changing(f"{data}/other"):
        for event in (_delete_plugin, _kill_mount_service, _restart_kubelet, _upgrade, _delete_mount_service):
            event(release)
            check(event.__doc__)
    shell("writer", "touch /tmp/stop")
    wait_for(lambda: claims.phase("writer") != "Running", "the writer has finished")
    output = kubectl.run("kubectl", "logs", "writer", IN_APPLICATIONS)
    assert claims.phase("writer") == "Succeeded", output
    assert hashlib.sha256(writer.content(int(output))).hexdigest() in release.dfs("checksum", "--sha256", f"{data}/log")
    claims.delete_pods("writer")


@contextlib.contextmanager
def _changing(path: str) -> Iterator[None]:
    """The process does not go through the kubelet, whose restart would end it."""
    pid = kubectl.run("pgrep", "--oldest", "--full", f"dfs master --name {NAME}-master-0").strip()
    command = ["nsenter", f"--target={pid}", "--mount", "--net", "/opt/dfs/bin/python", "-c", CHANGE_DIRECTORY, path]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, env={"DFS_CONFIG": "/etc/dfs/config/cluster.ini", **os.environ}
    ) as it:
        yield
    assert it.returncode == 0


def _delete(component: str) -> None:
    (pod,) = claims.driver_pods(component)
    kubectl.run("kubectl", "delete", "pod", pod["metadata"]["name"], IN_NAMESPACE)


def _delete_plugin(_release: Release) -> None:
    """the node plugin was deleted"""
    _delete("node")


def _delete_mount_service(_release: Release) -> None:
    """the mount service was deleted"""
    _delete("mounts")


def _kill(*components: str) -> None:
    """Kill all processes of these containers, as the out-of-memory killer does, and wait for their restart."""

    def restart_counts() -> list[int]:
        return [claims.driver_pods(one)[0]["status"]["containerStatuses"][0]["restartCount"] for one in components]

    before = restart_counts()
    for pid in kubectl.run("pgrep", "--full", f"dfs.csi ({'|'.join(components)}) ").split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    wait_for(
        lambda: all(map(int.__gt__, restart_counts(), before, strict=False)), "the killed containers have restarted"
    )


def _kill_mount_service(_release: Release) -> None:
    """the mount service was killed"""
    _kill("mounts")


def _restart_kubelet(_release: Release) -> None:
    """the kubelet was restarted"""

    def registrations() -> int:
        (pod,) = claims.driver_pods("node")
        try:
            return kubectl.run("kubectl", "logs", pod["metadata"]["name"], IN_NAMESPACE).count("csi_registered")
        except kubectl.CommandFailed:  # the kubelet serves the logs
            return 0

    before = registrations()
    os.kill(int(kubectl.run("pgrep", "--exact", "kubelet")), signal.SIGKILL)
    wait_for(lambda: registrations() > before, "the new kubelet has registered the plugin")
    wait_for(lambda: kubectl.succeeds("kubectl", "exec", "writer", IN_APPLICATIONS, "--", "true"), "it knows the pods")


def _upgrade(release: Release) -> None:
    """`helm upgrade` replaced the controller and the node plugin"""

    def uids(*components: str) -> set[str]:
        return {pod["metadata"]["uid"] for component in components for pod in claims.driver_pods(component)}

    replaced, kept = uids("controller", "node"), uids("mounts")
    for workload in ("controller", "nodes"):
        release.values["csi"][workload]["podAnnotations"] = {"test-update": "driver"}
    release.upgrade()
    wait_for(lambda: not uids("controller", "node") & replaced, "the old pods are gone")
    assert uids("mounts") == kept


def lose_driver(release: Release, load: Load) -> None:
    """Kill the node plugin and the mount service at once. A new pod gets a new mount, and the old can be deleted."""
    _enable(release)
    claims.provision("lost", 64 * MIB)
    claims.start_pod("old", "lost")
    shell("old", "echo kept >/volume/file")
    _kill("node", "mounts")
    assert "not connected" in shell("old", "cat /volume/file 2>&1 || true")
    claims.start_pod("new", "lost")
    assert shell("new", "cat /volume/file") == "kept\n"
    claims.delete_pods("old", "new")


def fill_volume(release: Release, load: Load) -> None:
    """Delete the pod of a full volume. Its refused data is stored once the volume is expanded."""
    _enable(release)
    volume_id = claims.provision("full", MIB)
    claims.start_pod("filler", "full")
    refusal = shell("filler", "head -c 2M /dev/zero | dd of=/volume/big bs=2M iflag=fullblock 2>&1 || true")
    assert "quota exceeded" in refusal, refusal
    claims.delete_pods("filler")
    checksum, expected = ("checksum", "--sha256", f"{_data(volume_id)}/big"), hashlib.sha256(bytes(2 * MIB)).hexdigest()
    assert expected not in release.dfs(*checksum)
    claims.expand(volume_id, 4 * MIB)
    wait_for(lambda: expected in release.dfs(*checksum), "the refused data is stored")


def replace_writer(release: Release, load: Load) -> None:
    """Replace a pod whose volume is full. Its refused record goes to the trash, not after that of the new pod."""
    _enable(release)
    volume_id = claims.provision("journal", MIB, mode="ReadWriteOnce")
    first, refused, last = (f"SET balance {number}\n" for number in (1, 2, 3))

    def append(pod: str, record: str) -> str:
        return kubectl.run("kubectl", "exec", pod, IN_APPLICATIONS, "--", "python", "-c", APPEND_RECORD, record)

    def trash_paths() -> list[str]:
        description = kubectl.run("kubectl", "describe", "pvc", "journal", IN_APPLICATIONS)
        return re.findall(r"Warning +ChangesNotApplied .*`dfs undelete (\S+)`", description)

    claims.start_pod("departed", "journal")
    assert append("departed", first) == ""
    shell("departed", f"head -c {MIB - len(first)} /dev/zero >/volume/filler")
    assert append("departed", refused) == "Disk quota exceeded"
    claims.delete_pods("departed")
    claims.start_pod("successor", "journal")
    claims.expand(volume_id, 8 * MIB)
    assert append("successor", last) == ""
    saved = f"plugins/{NAME}.csi/volumes/*/dfs/unsent/*/state"
    wait_for(lambda: not list(claims.kubelet_directory().glob(saved)), "the node has no saved changes")
    journal = release.dfs("cat", f"{_data(volume_id)}/log")
    assert journal == first + last, journal
    wait_for(lambda: bool(trash_paths()), "the claim has an event that names the refused record")
    (path,) = trash_paths()
    assert path.startswith(f"/volumes/{volume_id}/"), path
    release.dfs("undelete", path)
    assert refused in release.dfs("cat", path)
    print(f"  the refused record was in the trash as {path}")
    claims.delete_pods("successor")


def outside_cluster(release: Release, load: Load) -> None:
    """Install only the driver, as for a cluster outside Kubernetes, and use a new and an existing directory."""
    namespace = "outside"
    claims.create_namespace(namespace, "privileged")
    claims.create_namespace(APPLICATIONS, "restricted")
    secret = kubectl.get("secret", f"{NAME}-cluster-secret", IN_NAMESPACE)["data"]
    release.dfs("key", "create", "site", "--path=/site", "--rights=read,list,write", "--output=/tmp/site.key")
    key = kubectl.run("kubectl", "exec", f"{NAME}-master-0", IN_NAMESPACE, "--", "cat", "/tmp/site.key")
    for name, content in {"cluster": {"data": secret}, "site": {"stringData": {"key": key}}}.items():
        kubectl.apply(
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": namespace}} | content
        )
    external = {"name": NAME, "masters": [f"{NAME}-master-0.{NAME}-master.{NAMESPACE}.svc.cluster.local:7401"]}
    values = {"image": release.values["image"], "clusterSecret": {"existingSecret": "cluster"}}
    values["csi"] = claims.driver_values() | {"root": "/other volumes", "externalCluster": external}
    helm = ("other", CHART, f"--namespace={namespace}", "--values=-")
    kubectl.run("helm", "install", *helm, "--wait", stdin=json.dumps(values))
    assert len(kubectl.get("pods", f"--namespace={namespace}")["items"]) == 3
    volume_id = claims.provision("new", MIB, storage_class="other-dfs", namespace=namespace)
    reference = {"name": "site", "namespace": namespace}
    static = {"volumeHandle": "site", "volumeAttributes": {"path": "/site"}, "nodeStageSecretRef": reference}
    claims.bind("existing", {"driver": "other-dfs.csi", **static})
    for claim, path in {"new": f"/other volumes/{volume_id}/data", "existing": "/site"}.items():
        claims.start_pod(claim, claim)
        shell(claim, "echo outside >/volume/file")
        assert release.dfs("cat", f"{path}/file") == "outside\n"
    claims.delete_pods("new", "existing")
    kubectl.run("helm", "uninstall", "other", f"--namespace={namespace}")


STEPS = (share_volume, user_namespace, disturb_driver, lose_driver, fill_volume, replace_writer, outside_cluster)
