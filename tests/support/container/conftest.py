"""The fixtures of the scenarios."""

import os
import subprocess
from pathlib import Path

import pytest

from dfs.testing.cluster import wait_until
from tests.support.container.podman import KEY_ID, SECRET, WAIT_S, shell

SOCKET = Path("/run/podman.sock")


@pytest.fixture(autouse=True)
def engine(tmp_path, monkeypatch):
    """Start each test without containers and volumes, in an empty directory, with the credentials exported."""
    assert "CONTAINERS_STORAGE_CONF" in os.environ, "run these tests with `make container`"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DFS_S3_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("DFS_S3_SECRET_ACCESS_KEY", SECRET)
    yield
    print(shell("for id in $(docker ps --all --quiet); do docker logs --tail 50 $id; done"))
    shell("docker rm --all --force --time 0; docker pod rm --all; docker volume rm --all; docker network prune --force")


@pytest.fixture
def docker_api(monkeypatch):
    """Serve podman's implementation of the Docker API."""
    monkeypatch.setenv("DOCKER_HOST", f"unix://{SOCKET}")
    with subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{SOCKET}"]) as service:
        wait_until(SOCKET.exists, WAIT_S, "podman listens")
        yield
        service.terminate()
    SOCKET.unlink(missing_ok=True)
