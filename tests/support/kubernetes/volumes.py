"""The default storage class: local persistent volumes that are created in advance, because there is no provisioner."""

from pathlib import Path

from tests.support.kubernetes import kubectl
from tests.support.kubernetes.components import NODE_NAME

VOLUME_COUNT = 64
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kubernetes.io/no-provisioner",
    "volumeBindingMode": "WaitForFirstConsumer",
}


def create_volumes(directory: Path) -> None:
    kubectl.apply(STORAGE_CLASS, *(_volume(directory / f"volume-{number}") for number in range(VOLUME_COUNT)))


def _volume(path: Path) -> dict:
    """Create a directory that looks like a new ext4 file system: owned by root, and with `lost+found` in it."""
    (path / "lost+found").mkdir(mode=0o700, parents=True)
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE_NAME]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": path.name},
        "spec": {
            "storageClassName": STORAGE_CLASS["metadata"]["name"],
            "capacity": {"storage": "1Ti"},  # satisfies any claim; nothing enforces it
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        },
    }
