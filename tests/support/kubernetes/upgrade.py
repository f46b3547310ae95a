"""The step of scenarios.py that upgrades a release with the CSI driver from the chart and the image of 0.6.0."""

import json
import subprocess
import sys
from pathlib import Path

from tests.support.csi.client import MIB
from tests.support.kubernetes import claims, kubectl
from tests.support.kubernetes.claims import APPLICATIONS, SMALL, shell, wait_for
from tests.support.kubernetes.load import Load
from tests.support.kubernetes.node import ROOT
from tests.support.kubernetes.release import CHART, Release

COMMIT = "e75988ad"  # 0.6.0, whose StorageClass has no parameters
SOURCE = "earlier-release"  # in the node's directory
IMAGE = {"repository": "localhost/dfs", "tag": COMMIT}
NAME = "earlier-dfs"  # of the release, its namespace and its StorageClass
IN_NAMESPACE = f"--namespace={NAME}"
FILE_COUNT = 200  # a claim of 1 MiB with the limit of a new installation has at most 64
WRITER = """
import itertools, os, time
with open("/volume/log", "wb", buffering=0) as log:
    for number in itertools.count():
        log.write(b"%d\\n" % number)
        os.fsync(log.fileno())
        time.sleep(0.2)
"""


def build_earlier_release(directory: Path) -> Path:
    """Extract the release into the node's directory, and return the archive of its image. This runs on the host."""
    source, archive = directory / SOURCE, directory / f"{SOURCE}.tar"
    source.mkdir()
    packed = subprocess.run(["git", "archive", COMMIT], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x", "-C", source], input=packed, check=True)
    name = f"--name={':'.join(IMAGE.values())}"
    subprocess.run([sys.executable, "-m", "tests.support.container.image", name, archive], cwd=source, check=True)
    return archive


def upgrade_driver(release: Release, load: Load) -> None:
    """Upgrade from 0.6.0 under a writer. The class, a volume and a snapshot work as before, without a file limit."""
    _install_earlier_release()
    volume_id = _provision("earlier")
    claims.start_pod("running", "earlier", ("python", "-c", WRITER))
    shell("running", "echo before >/volume/file")
    with claims.provisioner(NAME) as controller:
        snapshot = controller.snapshot(volume_id, "before").snapshot_id
    shell("running", "echo after >/volume/file")
    before = _class_and_priorities()

    _upgrade(release.values["image"])
    assert _class_and_priorities() == before
    written = len(_log())
    wait_for(lambda: len(_log()) > written, "the writer continues")
    assert (log := _log()) == list(range(len(log)))
    assert shell("running", "cat /volume/file") == "after\n"
    for claim, source in {"restored": snapshot, "unlimited": ""}.items():
        _provision(claim, source)
        claims.start_pod(claim, claim)
    assert shell("restored", "cat /volume/file") == "before\n"
    for pod in ("running", "restored", "unlimited"):
        shell(pod, f"cd /volume && touch $(seq {FILE_COUNT}) && sync .")
    claims.delete_pods("running", "restored", "unlimited")
    kubectl.run("helm", "uninstall", NAME, IN_NAMESPACE)


def _values(image: dict) -> str:
    server = SMALL | {"replicas": 1}
    values = {"image": image, "config": {"replication": 1}, "masters": server, "chunkServers": server}
    return json.dumps(values | {"s3": {"enabled": False}, "web": {"enabled": False}, "csi": claims.driver_values()})


def _install_earlier_release() -> None:
    """The node restricts the critical priority classes as GKE does, and that chart has no quota for them."""
    claims.create_namespace(NAME, "privileged")
    claims.create_namespace(APPLICATIONS, "restricted")
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
    quota = {"metadata": {"name": "own", "namespace": NAME}, "spec": {"scopeSelector": {"matchExpressions": [scope]}}}
    kubectl.apply({"apiVersion": "v1", "kind": "ResourceQuota", **quota})
    chart = Path.home() / SOURCE / CHART.relative_to(ROOT)
    kubectl.run("helm", "install", NAME, chart, IN_NAMESPACE, "--values=-", stdin=_values(IMAGE))
    _wait_healthy()


def _upgrade(image: dict) -> None:
    """Follow docs/admin/kubernetes-volumes.md."""
    upgrade = ("helm", "upgrade", NAME, CHART, IN_NAMESPACE)
    kubectl.run(*upgrade, "--reuse-values", "--dry-run=server")
    kubectl.run(*upgrade, "--values=-", stdin=_values(image))
    kubectl.run("kubectl", "rollout", "status", f"daemonset/{NAME}-csi-node", IN_NAMESPACE)
    kubectl.run("kubectl", "delete", "pods", "--selector=app.kubernetes.io/component=csi-mounts", IN_NAMESPACE)
    _wait_healthy()
    images = {pod["spec"]["containers"][0]["image"] for pod in kubectl.get("pods", IN_NAMESPACE)["items"]}
    assert images == {":".join(image.values())}, images


def _wait_healthy() -> None:
    kubectl.run("kubectl", "rollout", "status", "statefulsets,deployments", IN_NAMESPACE)
    claims.wait_for_driver(NAME)


def _provision(claim: str, snapshot: str = "") -> str:
    return claims.provision(claim, MIB, storage_class=NAME, namespace=NAME, snapshot=snapshot)


def _class_and_priorities() -> tuple[str, dict, list[int]]:
    """The labels of the class have the chart's version."""
    storage_class, pods = kubectl.get("storageclass", NAME), kubectl.get("pods", IN_NAMESPACE)["items"]
    return storage_class.pop("metadata")["uid"], storage_class, [pod["spec"]["priority"] for pod in pods]


def _log() -> list[int]:
    return [int(line) for line in shell("running", "cat /volume/log").split()]
