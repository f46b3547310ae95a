"""The image in Compose services that were written for MinIO. Only run.py can run these tests."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from dfs.testing.cluster import wait_until
from tests.support.container.podman import (
    KEY_ID,
    OBJECTS,
    SECRET,
    WAIT_S,
    client,
    contents,
    inspect,
    is_healthy,
    printed_words,
    processes,
    shell,
    stop,
    store,
    wait_healthy,
)

TYPICAL = {
    "image": "dfs",
    "container_name": "minio",
    "command": 'server /data --console-address ":9001"',
    "environment": {"MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET},
    "ports": ["9000:9000", "9001:9001"],
    "volumes": ["objects:/data"],
    "stop_grace_period": "60s",  # the default of podman's Docker API is 0
}
CURL = {"test": ["CMD", "curl", "-f", "http://localhost:9000/minio/health/live"]}
MC_READY = {"test": ["CMD", "mc", "ready", "local"]}
ALIAS_SET = 'mcli alias set store http://127.0.0.1:9000 "$$MINIO_ROOT_USER" "$$MINIO_ROOT_PASSWORD"'
OTHER_PORT = {"command": "server --address :9100 /data", "ports": ["9000:9100"]}
SERVICES = {
    "curl": {"healthcheck": CURL},
    "mc-ready": {"healthcheck": MC_READY, "sysctls": {"net.ipv6.conf.all.disable_ipv6": 1}},  # as in Docker
    "mcli-alias": {"healthcheck": {"test": ["CMD-SHELL", f"{ALIAS_SET} >/dev/null && mcli ready store"]}},
    "other-port": {**OTHER_PORT, "healthcheck": MC_READY, "read_only": True},
    "check-of-the-image": {**OTHER_PORT, "hostname": "objects", "command": "server --address objects:9100 /data"},
    "old-variables": {
        "command": "minio server /data",
        "environment": [f"MINIO_ACCESS_KEY={KEY_ID}", f"MINIO_SECRET_KEY={SECRET}"],
        "healthcheck": CURL,
    },
}
# This entry point delays the start until `release` is called. The shell remains PID 1.
HELD = ["sh", "-c", 'until [ -e /dev/shm/released ]; do sleep 0.1; done; dfs "$$@"; exit', "sh"]

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("docker_api")]


def up(**changes) -> None:
    project = {"name": "app", "services": {"minio": TYPICAL | changes}, "volumes": {"objects": {"name": "objects"}}}
    Path("compose.yaml").write_text(yaml.safe_dump(project))
    shell("docker-compose up --detach")


def release() -> None:
    shell("docker exec minio touch /dev/shm/released")


def refusal(**changes) -> str:
    """Return the log of a service that must exit with an error."""
    up(**changes)
    assert shell(f"timeout {WAIT_S} podman wait minio") != "0"
    log = shell("docker logs minio")
    assert "Traceback" not in log
    return log


def start_health_check() -> subprocess.Popen:
    """Start the container's health check. Unlike `podman healthcheck run`, this shows its output at once."""
    kind, *words = inspect("minio")["Config"]["Healthcheck"]["Test"]
    command = ["podman", "exec", "minio", *(["sh", "-c"] if kind == "CMD-SHELL" else []), *words]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def reports(check: subprocess.Popen, pattern: str) -> bool:
    return any(re.search(pattern, line) for line in check.stdout)


@pytest.mark.parametrize("service", SERVICES.values(), ids=SERVICES)
def test_service_is_healthy_only_once_it_serves_objects(service):
    up(**service)
    wait_healthy("minio")
    store(client())
    stop("minio")
    shell("docker-compose down")

    up(**service, entrypoint=HELD)
    waits = service.get("healthcheck") == MC_READY
    with start_health_check() as check:
        assert reports(check, "Connection refused|Failed to connect")
        assert check.poll() is None if waits else check.wait(WAIT_S) != 0
        release()
        if waits:
            assert reports(check, "is ready")
            assert check.wait(WAIT_S) == 0
    wait_healthy("minio")
    assert contents(client()) == OBJECTS


def test_mc_ready_waits_while_the_chunk_server_is_paused():
    up(**SERVICES["mcli-alias"])
    wait_healthy("minio")
    (pid,) = (pid for pid, command in processes("minio").items() if " chunk " in command)
    shell(f"docker exec minio sh -c 'kill -STOP {pid}'")
    wait_until(lambda: shell("docker exec minio dfs-healthcheck", check=False), WAIT_S, "it is not ready", interval_s=1)
    assert not is_healthy("minio")
    command = ["podman", "exec", "minio", "mc", "ready", "local"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as check:
        assert "no chunk server is running" in check.stderr.readline()
        shell(f"docker exec minio sh -c 'kill -CONT {pid}'")
        assert check.wait(WAIT_S) == 0


def test_service_is_unhealthy_once_its_disk_has_failed():
    up(**SERVICES["mcli-alias"])
    wait_healthy("minio")
    store(client())
    shell("docker exec minio chmod 0 /data/c1")
    wait_until(lambda: not is_healthy("minio"), WAIT_S, "it is unhealthy", interval_s=1)
    assert "all disks have failed" in shell("! docker exec minio dfs-healthcheck")


def test_service_for_the_image_of_bitnami_is_refused_until_its_volume_is_used():
    bitnami = ["objects:/bitnami/minio/data"]
    assert "give it the command `server /data`" in refusal(command=None, volumes=bitnami)
    shell("docker-compose down")
    assert "mount a new volume at /data" in refusal(volumes=bitnami)
    shell("docker-compose down")
    up()
    wait_healthy("minio")
    shell("docker-compose down")
    up(command=None)  # an existing cluster may have access keys
    wait_healthy("minio")


def test_job_that_needs_the_real_client_fails_and_names_its_image():
    up(**SERVICES["curl"])
    wait_healthy("minio")
    (network,) = inspect("minio")["NetworkSettings"]["Networks"].values()
    job = "docker run --rm --network app_default --entrypoint sh dfs -c"
    alias_set = f"/usr/bin/mc alias set local http://{network['IPAddress']}:9000 {KEY_ID} {SECRET}"
    output = shell(f"! {job} '{alias_set} && mc ready local && mc mb local/photos'")
    assert re.search(r"(?s)is ready.*not MinIO's client.*quay.io/minio/mc", output)
    assert not client().list_buckets()["Buckets"]


def test_bind_mount_of_root_is_refused_with_the_remedy():
    Path("data").mkdir()
    assert "chown -R 10001:10001 /data" in refusal(volumes=["./data:/data"])
    assert not any(Path("data").iterdir())

    shell("docker-compose down; chown -R 10001:10001 data")
    up(volumes=["./data:/data"])
    wait_healthy("minio")


@pytest.mark.parametrize("target", ["/root/.minio/certs", "/root/.minio"])
def test_mounted_certificates_are_refused(target):
    Path("root/.minio/certs").mkdir(parents=True)
    Path("root/.minio/certs/public.crt").touch()
    assert "HTTP must not replace HTTPS" in refusal(volumes=["objects:/data", f".{target}:{target}:ro"])


def test_shell_can_start_the_server_under_the_name_minio():
    up(entrypoint="sh", command=["-c", "exec minio server /data"], healthcheck=CURL)
    wait_healthy("minio")
    store(client())
    stop("minio")


def test_volume_of_minio_is_refused_and_unchanged():
    run = "docker run --rm --user 0 --volume objects:/data --entrypoint"
    shell(f"{run} mkdir dfs /data/.minio.sys /data/photos")
    assert "dfs help from-minio" in refusal()
    assert printed_words(f"{run} ls dfs -A /data") == [".minio.sys", "photos"]
