"""Claims of dfs volumes, and pods that use them. No image of the sidecars is available, so this module stands in for
the provisioner and the resizer: it calls the controller's socket, and creates the PersistentVolume."""

import contextlib
import os
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

from dfs.mount import device
from dfs.testing.cluster import wait_until
from tests.support.container.image import NAME as IMAGE
from tests.support.csi.client import Provisioner, pairs
from tests.support.kubernetes import kubectl
from tests.support.kubernetes.pods import NAMESPACE, POLL_S, WAIT_S

APPLICATIONS = "applications"  # a namespace that enforces the restricted Pod Security Standard
IN_APPLICATIONS = f"--namespace={APPLICATIONS}"
USER, GROUP = 1234, 5678
SMALL = {"resources": {"requests": {"cpu": "10m"}}}
IDLE = ("sh", "-c", "trap exit TERM; sleep infinity & wait")


def kubelet_directory() -> Path:
    return Path.home() / "kubelet"


def wait_for(condition: Callable[[], bool], what: str) -> None:
    wait_until(condition, WAIT_S, what, interval_s=POLL_S)


def create_namespace(name: str, standard: str) -> None:
    labels = {"pod-security.kubernetes.io/enforce": standard}
    kubectl.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})


def driver_pods(component: str, namespace: str = NAMESPACE) -> list[dict]:
    selector = f"--selector=app.kubernetes.io/component=csi-{component}"
    return kubectl.get("pods", f"--namespace={namespace}", selector)["items"]


def driver_values() -> dict:
    """Return the chart's value `csi`. Apart from `enabled`, it has only what the test node requires."""
    no_sidecars = dict.fromkeys(("provisioner", "resizer", "snapshotter"), "")
    values = {"enabled": True, "kubeletDirectory": str(kubelet_directory()), "sidecars": no_sidecars}
    return values | {"controller": dict(SMALL), "nodes": dict(SMALL)}


def is_ready(pod: dict) -> bool:
    conditions = pod["status"].get("conditions", ())
    is_terminating = "deletionTimestamp" in pod["metadata"]
    return not is_terminating and any((it["type"], it["status"]) == ("Ready", "True") for it in conditions)


def wait_for_driver(namespace: str = NAMESPACE) -> None:
    for component in ("controller", "mounts", "node"):
        wait_for(lambda: list(map(is_ready, driver_pods(component, namespace))) == [True], f"csi-{component} is ready")  # noqa: B023


@contextlib.contextmanager
def provisioner(namespace: str = NAMESPACE) -> Iterator[Provisioner]:
    """The socket's own path is too long for `connect`."""
    (pod,) = driver_pods("controller", namespace)
    directory = kubelet_directory() / "pods" / pod["metadata"]["uid"] / "volumes/kubernetes.io~empty-dir/socket"
    fd = os.open(directory, os.O_PATH)
    try:
        yield Provisioner(Path(f"/proc/self/fd/{fd}/csi.sock"))
    finally:
        os.close(fd)


def provision(
    claim: str,
    size: int,
    *,
    storage_class: str = "dfs",
    namespace: str = NAMESPACE,
    snapshot: str = "",
    mode: str = "ReadWriteMany",
) -> str:
    """Create a bound claim, and return the ID of its volume. `namespace` is that of the driver."""
    name, found = f"pvc-{uuid.uuid4()}", kubectl.get("storageclass", storage_class)
    metadata = {"pvc/name": claim, "pvc/namespace": APPLICATIONS, "pv/name": name}  # of --extra-create-metadata
    parameters = found.get("parameters", {}) | {f"csi.storage.k8s.io/{key}": value for key, value in metadata.items()}
    with provisioner(namespace) as controller:
        volume_id = controller.create(name, size, snapshot=snapshot, parameters=pairs(parameters)).volume_id
    bind(claim, {"driver": found["provisioner"], "volumeHandle": volume_id}, size, storage_class, mode)
    return volume_id


def expand(volume_id: str, size: int) -> None:
    with provisioner() as controller:
        controller.expand(volume_id, size)


def bind(claim: str, source: dict, size: int = 1, storage_class: str = "", mode: str = "ReadWriteMany") -> None:
    """Create a PersistentVolume with this CSI source, and its claim."""
    shared, name = {"accessModes": [mode], "storageClassName": storage_class}, source["volumeHandle"]
    volume_spec = shared | {"capacity": {"storage": size}, "csi": source}
    claim_spec = shared | {"resources": {"requests": {"storage": size}}, "volumeName": name}
    metadata = {"name": claim, "namespace": APPLICATIONS}
    kubectl.apply(
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": volume_spec},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim_spec},
    )


def create_pod(name: str, claim: str, command: tuple[str, ...] = IDLE, **fields: object) -> None:
    """Create a pod without root that has the claim on /volume. It is not restarted. `fields` extend its spec."""
    container = {
        "name": "main",
        "image": IMAGE,
        "command": command,
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "volume", "mountPath": "/volume"}],
    }
    identity = {"runAsNonRoot": True, "runAsUser": USER, "runAsGroup": USER, "fsGroup": GROUP}
    spec = {
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        "securityContext": identity | {"seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
        "volumes": [{"name": "volume", "persistentVolumeClaim": {"claimName": claim}}],
    }
    spec["securityContext"]["fsGroupChangePolicy"] = "OnRootMismatch"
    metadata = {"name": name, "namespace": APPLICATIONS}
    kubectl.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec | fields})


def phase(pod: str) -> str:
    return kubectl.get("pod", pod, IN_APPLICATIONS)["status"]["phase"]


def start_pod(name: str, claim: str, command: tuple[str, ...] = IDLE, **fields: object) -> None:
    create_pod(name, claim, command, **fields)
    wait_for(lambda: phase(name) != "Pending", f"the pod {name} has started")


def shell(pod: str, script: str) -> str:
    return kubectl.run("kubectl", "exec", pod, IN_APPLICATIONS, "--", "sh", "-c", script)


def delete_pods(*names: str) -> None:
    """Delete the only pods with volumes, and wait until the kubelet has unstaged these."""
    kubectl.run("kubectl", "delete", "pod", *names, IN_APPLICATIONS, f"--timeout={WAIT_S:.0f}s")
    wait_for(lambda: not list(kubelet_directory().glob("plugins/*.csi/volumes/*/staging.json")), "nothing is staged")
    assert not [mount for mount in device.mounts() if mount.mount_point.is_relative_to(kubelet_directory())]
