"""Install the chart, operate it under S3 load, and check the results. This runs on the node; see run.py."""

import argparse
import contextlib
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterator

from tests.support.kubernetes import csi_scenarios, kubectl, network, upgrade
from tests.support.kubernetes.components import NODE_NAME
from tests.support.kubernetes.load import Load
from tests.support.kubernetes.pods import Pod, check_no_restarts, list_pods, probe_counts, wait_for
from tests.support.kubernetes.release import IN_NAMESPACE, NAME, WORKLOADS, Release

NODE_COMPONENTS = ("master", "chunk")
NODE_PORTS = {"master": 7401, "Raft": 7411, "chunk server": 7421}
FAILED_PROBES = 3  # of a new pod, before a rolling update counts as stopped


def install(release: Release, load: Load) -> None:
    """Install the chart and store objects. Every connection to a master or chunk server starts with a TLS handshake."""
    with network.first_bytes_by_port() as first_bytes:
        release.install()
        release.wait_healthy()
        with load.running(release.endpoint()):
            assert release.status()["encryption"]["accepts_plaintext"] is False
    for name, port in NODE_PORTS.items():
        plaintext = [data for data in first_bytes[port] if not network.is_tls_client_hello(data)]
        assert first_bytes[port], f"no connection to the {name} port was captured"
        assert not plaintext, f"{len(plaintext)} connections to the {name} port did not use TLS: {plaintext[0]!r}"
        print(f"  all {len(first_bytes[port])} connections to the {name} port used TLS")


def delete_leader(release: Release, load: Load) -> None:
    """Delete the pod of the leader. Another master takes over, and the new pod rejoins."""
    with load.running(release.endpoint()):
        old = _leader(release)
        kubectl.run("kubectl", "delete", "pod", old["name"], IN_NAMESPACE)
        release.wait_healthy()
    new = _leader(release)
    assert new["term"] > old["term"]
    print(f"  the leader was {old['name']} and is {new['name']}")


def rolling_update(release: Release, load: Load) -> None:
    """Replace every pod with `helm upgrade`. At most one master and one chunk server are unavailable at a time."""
    old = list_pods()

    def is_replaced() -> bool:
        pods = list_pods()
        available = Counter(pod.component for pod in pods if pod.is_ready and not pod.is_terminating)
        for component in NODE_COMPONENTS:
            assert available[component] >= sum(pod.component == component for pod in old) - 1, pods
        return not _uids(pods) & _uids(old)

    with load.running(release.endpoint()):
        _start_update(release, "rolling")
        wait_for(is_replaced, "all pods are replaced")
        release.wait_healthy()
    print(f"  {len(old)} pods were replaced")


def blocked_update(release: Release, load: Load) -> None:
    """Start a rolling update whose new pods run but cannot reach the others. It waits until they can."""
    old = list_pods()

    def new_nodes() -> list[Pod]:
        return [pod for pod in list_pods() if pod.component in NODE_COMPONENTS and pod.uid not in _uids(old)]

    def is_waiting() -> bool:
        pods, failed = new_nodes(), probe_counts("Readiness", "failed")
        assert not any(pod.is_ready for pod in pods), f"a node is ready although it reaches no other: {pods}"
        assert len({pod.component for pod in pods}) == len(pods), f"the update did not wait: {pods}"
        return sum(failed[pod.uid] >= FAILED_PROBES for pod in pods) == len(NODE_COMPONENTS)

    with load.running(release.endpoint()):
        with network.only_between(pod.address for pod in old):
            _start_update(release, "blocked")
            wait_for(is_waiting, "a new master and a new chunk server fail their readiness probes")
            print(f"  the update waits for {' and '.join(pod.name for pod in new_nodes())}")
        release.wait_healthy()
    assert not _uids(list_pods()) & _uids(old)


def add_chunk_server(release: Release, load: Load) -> None:
    """Add a chunk server with `helm upgrade`. It receives data, and no other pod is replaced."""
    old = list_pods()
    count = sum(pod.component == "chunk" for pod in old)
    name = f"{NAME}-chunk-{count}"

    def chunk_count() -> int:
        return sum(server["chunk_count"] for server in release.status()["chunk_servers"] if server["name"] == name)

    with load.running(release.endpoint()):
        release.values["chunkServers"]["replicas"] = count + 1
        release.upgrade()
        release.wait_healthy()
        wait_for(lambda: chunk_count() > 0, f"{name} stores chunks")
    assert _uids(old) < _uids(list_pods())
    print(f"  {name} stores {chunk_count()} chunks")


def lose_quorum(release: Release, load: Load) -> None:
    """Stop two of three masters for longer than the liveness probes tolerate a failure. No container restarts."""
    release.scale_masters(1)
    wait_for(
        lambda: [pod.is_ready for pod in list_pods() if pod.component == "master"] == [False],
        "the only master is not ready",
    )
    pods, before = list_pods(), probe_counts("Liveness", "successful")

    def has_outlasted_probes() -> bool:
        passed = probe_counts("Liveness", "successful") - before
        return all(passed[pod.uid] > pod.liveness_threshold for pod in pods)

    wait_for(has_outlasted_probes, "every pod has passed more liveness probes than its failure threshold")
    release.scale_masters(3)
    release.wait_healthy()
    assert _uids(pods) < _uids(list_pods())
    print(f"  all {len(pods)} remaining pods passed their liveness probes without a quorum")
    with load.running(release.endpoint()):
        pass


def reinstall(release: Release, load: Load) -> None:
    """Uninstall the release and install it again. The volumes and the cluster secret keep the data readable."""
    release.uninstall()
    release.install()
    release.wait_healthy()
    verify(release, load)


def verify(release: Release, load: Load) -> None:
    """Read every acknowledged object, and verify the checksums of every replica."""
    print(f"  all {load.verify(release.endpoint())} objects are listed and have the right content")
    print(f"  dfs fsck --verify: {release.dfs('fsck', '--verify').splitlines()[-1]}")


def _leader(release: Release) -> dict:
    (leader,) = (master for master in release.status()["masters"] if master["role"] == "leader")
    return leader


def _uids(pods: list[Pod]) -> set[str]:
    return {pod.uid for pod in pods}


def _start_update(release: Release, annotation: str) -> None:
    for workload in WORKLOADS:
        release.values[workload]["podAnnotations"] = {"test-update": annotation}
    release.upgrade()


STEPS = (install, delete_leader, rolling_update, blocked_update, add_chunk_server, lose_quorum, verify, reinstall)
STEPS += (*csi_scenarios.STEPS, upgrade.upgrade_driver)
OPTIONAL = [step.__name__ for step in STEPS if step not in (install, verify)]


@contextlib.contextmanager
def _reported(name: str, description: str) -> Iterator[None]:
    print(f"{time.strftime('%H:%M:%S', time.gmtime())} {name}: {description}")
    started_s = time.monotonic()
    try:
        yield
    except Exception:
        print(kubectl.run("kubectl", "get", "pods,events", "--all-namespaces", "--output=wide"))
        raise
    print(f"  passed in {time.monotonic() - started_s:.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", action="append", choices=OPTIONAL)
    wanted = parser.parse_args().only or OPTIONAL
    if socket.gethostname() != NODE_NAME:
        sys.exit("the scenarios run only on the test node; use `make kubernetes`")
    sys.stdout.reconfigure(line_buffering=True)
    release, load = Release(), Load()
    for step in STEPS:
        if step.__name__ in wanted or step.__name__ not in OPTIONAL:
            with _reported(step.__name__, step.__doc__):
                step(release, load)
                check_no_restarts()


if __name__ == "__main__":
    main()
