"""The Helm release under test, and the `dfs` commands that an administrator runs in its pods."""

import json

from tests.support.container.image import NAME as IMAGE
from tests.support.kubernetes import kubectl, load
from tests.support.kubernetes.node import ROOT
from tests.support.kubernetes.pods import NAMESPACE, list_pods, wait_for

NAME = "dfs"
CHART = ROOT / "deploy/helm/dfs"
WORKLOADS = ("masters", "chunkServers", "s3", "web")  # their keys in the chart's values
IN_NAMESPACE = f"--namespace={NAMESPACE}"


class Release:
    """The values differ from the defaults only where one small node requires it."""

    def __init__(self) -> None:
        self.values: dict[str, dict] = {name: {"resources": {"requests": {"cpu": "10m"}}} for name in WORKLOADS}
        self.values["masters"]["antiAffinity"] = self.values["chunkServers"]["antiAffinity"] = "preferred"
        self.values["image"] = dict(zip(("repository", "tag"), IMAGE.split(":"), strict=True))
        user = {"name": "load", "accessKeyId": load.ACCESS_KEY_ID, "secretAccessKey": load.SECRET_ACCESS_KEY}
        self.values["s3"] |= {
            "credentials": {"accessKeyId": "administrator", "secretAccessKey": "an-unused-secret"},
            "users": [user | {"rights": "read,list,write", "bucket": load.BUCKET}],
            "buckets": [load.BUCKET, {"name": "assets", "policy": "download"}],
            "ingress": {"host": "s3.example.com"},  # the API server validates it, but there is no controller
            "extraVolumes": [{"name": "extra", "emptyDir": {}}],
            "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
        }

    def install(self) -> None:
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        kubectl.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": labels}})
        self._helm("install")

    def upgrade(self) -> None:
        """Apply the values, without waiting for the pods."""
        self._helm("upgrade")

    def _helm(self, command: str) -> None:
        kubectl.run("helm", command, NAME, CHART, IN_NAMESPACE, "--values=-", stdin=json.dumps(self.values))

    def uninstall(self) -> None:
        kubectl.run("helm", "uninstall", NAME, IN_NAMESPACE)
        wait_for(lambda: not list_pods(), "all pods are gone")

    def wait_healthy(self) -> None:
        """Wait until every workload is rolled out, the old pods are gone, and `dfs status` reports no problem."""
        rollout = ("kubectl", "rollout", "status", "statefulsets,deployments", IN_NAMESPACE, "--timeout=10s")
        wait_for(lambda: kubectl.succeeds(*rollout), "all workloads are rolled out")
        wait_for(lambda: all(it.is_ready and not it.is_terminating for it in list_pods()), "all pods are ready")
        wait_for(lambda: kubectl.succeeds(*_dfs_command("status")), "`dfs status` reports a healthy cluster")

    def endpoint(self) -> str:
        service = kubectl.get("service", f"{NAME}-s3", IN_NAMESPACE)["spec"]
        return f"http://{service['clusterIP']}:{service['ports'][0]['port']}"

    def dfs(self, *arguments: str) -> str:
        return kubectl.run(*_dfs_command(*arguments))

    def status(self) -> dict:
        return json.loads(self.dfs("status", "--json"))

    def scale_masters(self, count: int) -> None:
        """Stop or start master pods behind Helm's back. They remain members of the Raft cluster."""
        kubectl.run("kubectl", "scale", f"statefulset/{NAME}-master", f"--replicas={count}", IN_NAMESPACE)


def _dfs_command(*arguments: str) -> list[str]:
    return ["kubectl", "exec", f"{NAME}-master-0", IN_NAMESPACE, "--", "dfs", *arguments]
