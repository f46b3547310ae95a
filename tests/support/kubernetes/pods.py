"""The state of the release's pods, as the API server and the kubelet report it."""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from dfs.testing.cluster import wait_until
from tests.support.kubernetes import kubectl
from tests.support.kubernetes.components import NODE_NAME

NAMESPACE = "dfs"
WAIT_S = 600.0
POLL_S = 2.0


class Pod(NamedTuple):
    name: str
    uid: str
    component: str
    address: str
    is_ready: bool
    is_terminating: bool
    restart_count: int
    liveness_threshold: int  # consecutive failures after which the kubelet restarts the container


def list_pods() -> list[Pod]:
    """Omit the pods of the CSI driver, which its scenarios kill."""
    selector = "--selector=app.kubernetes.io/component notin (csi-controller,csi-mounts,csi-node)"
    return [_pod(item) for item in kubectl.get("pods", f"--namespace={NAMESPACE}", selector)["items"]]


def _pod(item: dict) -> Pod:
    metadata, status = item["metadata"], item["status"]
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    return Pod(
        name=metadata["name"],
        uid=metadata["uid"],
        component=metadata["labels"]["app.kubernetes.io/component"],
        address=status.get("podIP", ""),
        is_ready=any(it["type"] == "Ready" and it["status"] == "True" for it in status.get("conditions", ())),
        is_terminating="deletionTimestamp" in metadata,
        restart_count=sum(container["restartCount"] for container in containers),
        liveness_threshold=item["spec"]["containers"][0]["livenessProbe"]["failureThreshold"],
    )


def check_no_restarts() -> None:
    restarted = [pod.name for pod in list_pods() if pod.restart_count]
    assert not restarted, f"containers restarted in {restarted}"


def wait_for(condition: Callable[[], bool], what: str) -> None:
    """Wait for a condition, and fail as soon as any container restarts."""
    wait_until(lambda: check_no_restarts() or condition(), WAIT_S, what, interval_s=POLL_S)


def probe_counts(kind: str, result: str) -> Counter[str]:
    """Return, by the UID of the pod, how many `Liveness` or `Readiness` probes were `successful` or `failed`."""
    text = kubectl.run("kubectl", "get", f"--raw=/api/v1/nodes/{NODE_NAME}/proxy/metrics/probes")
    counts = Counter[str]()
    for family in text_string_to_metric_families(text):
        for name, labels, value, *_ in family.samples:
            if name == "prober_probe_total" and (labels["probe_type"], labels["result"]) == (kind, result):
                counts[labels["pod_uid"]] += int(value)
    return counts
