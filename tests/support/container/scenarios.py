"""The image under podman, with the commands of docs/admin/one-machine.md. Only run.py can run these tests."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import threading
import urllib.request
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from botocore.exceptions import BotoCoreError, ClientError

from dfs.testing.cluster import wait_until
from tests.support.container.image import ROOT
from tests.support.container.podman import (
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
from tests.support.deployment.guide import blocks

GUIDE = ROOT / "docs/admin/one-machine.md"

pytestmark = pytest.mark.timeout(600)


def documented(anchor: str, index: int = 0) -> str:
    return "\n".join(blocks(anchor, GUIDE)[index])


def start(options: str = "", volume: str = "dfs-data") -> None:
    """Run the guide's `docker run` with more options or another volume."""
    command = documented("run-it-in-a-container", 1)
    shell(command.replace("--detach", f"--detach {options}").replace("dfs-data", volume))
    wait_healthy()


def refusal(volume: Path | str) -> str:
    """Return the output of a container that must exit with an error."""
    output = shell(f"! docker run --rm --timeout {WAIT_S} --volume {volume}:/data dfs")
    assert "Traceback" not in output
    return output


def test_objects_and_credentials_outlive_the_container():
    start("--hostname first")
    store(client())
    with pytest.raises(ClientError, match="SignatureDoesNotMatch"):
        client("not-the-chosen-secret").list_buckets()
    assert SECRET not in shell("docker logs dfs")
    stop()
    shell("docker rm dfs")

    start("--hostname second")
    assert contents(client()) == OBJECTS
    store(client(), "videos")
    stop()


def test_commands_and_the_dashboard_work():
    start()
    output = shell(documented("run-it-in-a-container", 2))
    assert re.search(r"\bm1\b.*leader", output)
    assert "http://localhost:7480/#login=" in output
    assert "http://localhost:7480/#login=" in shell("docker logs dfs")
    with urllib.request.urlopen("http://localhost:7480/") as page:
        assert b"<title>" in page.read()


def test_no_process_has_privileges():
    start()
    rows = [line.split() for line in shell("docker top dfs huser hgroup capeff").splitlines()[1:]]
    assert len(rows) >= 5
    assert all(row == ["10001", "10001", "none"] for row in rows), rows
    assert shell("docker exec dfs find /opt/dfs /data -maxdepth 0 -writable") == "/data"


def test_health_check_fails_while_the_chunk_server_is_paused():
    start("--env http_proxy=http://127.0.0.1:1")  # engines pass this variable on, and the check must ignore it
    (pid,) = (pid for pid, command in processes().items() if " chunk " in command)
    shell(f"docker exec dfs sh -c 'kill -STOP {pid}'")
    wait_until(lambda: not is_healthy(), WAIT_S, "the container is unhealthy", interval_s=1)
    assert "no chunk server is running" in shell("! docker exec dfs dfs-healthcheck")
    shell(f"docker exec dfs sh -c 'kill -CONT {pid}'")
    wait_healthy()


def test_killed_children_are_restarted_and_leave_no_zombies():
    start()
    store(client())
    children = processes().keys() - {1}
    shell(f"docker exec dfs sh -c 'kill -KILL {' '.join(map(str, children))}'", check=False)  # a worker may exit first
    wait_until(lambda: not children & processes().keys(), WAIT_S, "the children and their workers are reaped")
    wait_healthy()
    assert contents(client()) == OBJECTS


def test_kill_loses_no_acknowledged_write():
    start()
    s3, acknowledged = client(), {}
    store(s3)

    def write() -> None:
        with contextlib.suppress(BotoCoreError, ClientError):
            while True:
                key, content = f"new/{len(acknowledged)}", os.urandom(100_000)
                s3.put_object(Bucket="photos", Key=key, Body=content)
                acknowledged[key] = content

    writer = threading.Thread(target=write)
    writer.start()
    wait_until(lambda: len(acknowledged) >= 30, WAIT_S, "objects are being written")
    shell("docker kill dfs")
    writer.join()
    shell("docker rm --force dfs")

    start()
    found = contents(client())
    assert [key for key, content in (OBJECTS | acknowledged).items() if found.get(key) != content] == []
    shell("docker exec dfs dfs fsck /")


def test_stop_finishes_an_upload_in_progress():
    start()
    client().create_bucket(Bucket="photos")
    url = urlsplit(client().generate_presigned_url("put_object", {"Bucket": "photos", "Key": "slow"}))
    with socket.create_connection((url.hostname, url.port), WAIT_S) as connection, connection.makefile("rb") as reply:
        headers = f"Host: {url.netloc}\r\nContent-Length: 4\r\nExpect: 100-continue\r\n\r\n"
        connection.sendall(f"PUT {url.path}?{url.query} HTTP/1.1\r\n{headers}".encode())
        assert reply.readline().startswith(b"HTTP/1.1 100")
        with subprocess.Popen(["podman", "stop", "dfs"]):
            wait_until(lambda: "stopping" in shell("docker logs dfs"), WAIT_S, "the container has got SIGTERM")
            connection.sendall(b"data")
            assert b"HTTP/1.1 200" in reply.read()
    assert inspect()["State"]["ExitCode"] == 0
    shell("docker start dfs")
    wait_healthy()
    assert contents(client()) == {"slow": b"data"}


def test_root_file_system_can_be_read_only():
    start("--read-only --read-only-tmpfs=false --cap-drop ALL --security-opt no-new-privileges")  # no /tmp either
    assert "Read-only" in shell("! docker exec dfs touch /tmp/file")
    store(client())
    shell(documented("run-it-in-a-container", 2))
    shell("docker exec dfs dfs admin backup")
    stop()


def test_volume_is_restored_from_tar():
    start()
    store(client())
    shell(documented("back-up-a-container"))
    wait_healthy()
    store(client(), "later")
    shell("docker rm --force dfs; docker volume rm dfs-data")

    shell(documented("back-up-a-container", 1))
    start(volume="dfs-restored")
    assert contents(client()) == OBJECTS
    assert [bucket["Name"] for bucket in client().list_buckets()["Buckets"]] == ["photos"]
    store(client(), "videos")
    stop()


def test_lost_metadata_is_recovered_in_a_temporary_container():
    start()
    store(client())
    shell("docker exec dfs dfs admin backup; docker rm --force dfs")
    shell("docker run --rm --volume dfs-data:/data --entrypoint rm dfs -r /data/m1")
    assert "dfs admin recover" in refusal("dfs-data")
    recover = documented("back-up-a-container", 2)
    shell(recover.replace("admin recover", re.search(r"(?m)^ +dfs (admin restore .*)", shell(recover))[1]))
    start()
    shell("docker exec dfs dfs key enable s3-admin")
    assert contents(client()) == OBJECTS


def test_bind_mount_of_another_user_is_refused_with_the_remedy(tmp_path):
    directory = tmp_path / "data"
    directory.mkdir()
    assert "chown -R 10001:10001 /data" in refusal(directory)
    assert not any(directory.iterdir())

    shell(documented("use-a-host-directory").replace("/srv/dfs", str(directory)))
    start(volume=str(directory))
    store(client())
    shell(f"docker rm --force dfs; chown -R 1234:1234 {directory}")
    assert "chown -R 10001:10001 /data" in refusal(directory)

    start("--user 1234:1234", volume=str(directory))
    assert contents(client()) == OBJECTS
    shell(documented("run-it-in-a-container", 2))


def test_volume_of_minio_is_refused_and_unchanged():
    shell("docker run --rm --user 0 --volume old:/data --entrypoint mkdir dfs /data/.minio.sys /data/photos")
    assert "dfs help from-minio" in refusal("old")
    assert printed_words("docker run --rm --volume old:/data --entrypoint ls dfs -A /data") == [".minio.sys", "photos"]


def test_tls_and_its_health_check():
    shell("""mkdir tls
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost \
            -keyout tls/key.pem -out tls/certificate.pem
        chown -R 10001 tls""")
    shell(documented("serve-https"))
    wait_healthy()
    shell("docker exec dfs dfs-healthcheck && docker exec dfs mc ready local --insecure")
    store(client(url="https://localhost:9000", verify="tls/certificate.pem"))
    stop()


def test_no_module_is_compiled_at_run_time():
    script = "import dfs.cli.serve, dfs.master.daemon, dfs.chunk.daemon, dfs.s3.daemon, dfs.web.dashboard"
    output = shell(f"docker run --rm --entrypoint python3 dfs -v -c '{script}'")
    assert re.search(r"^# code object from '/opt/dfs/.*\.pyc'$", output, re.MULTILINE)
    assert not re.findall(r"^# code object from .*\.py$", output, re.MULTILINE)


def test_packages_have_the_versions_of_the_constraints():
    def normalised(lines: list[str]) -> set[str]:
        return {line.lower().replace("_", "-") for line in lines}

    script = 'import importlib.metadata as m; print(*(f"{it.name}=={it.version}" for it in m.distributions()))'
    installed = normalised(printed_words(f"docker run --rm --entrypoint python3 dfs -c '{script}'"))
    (unpinned,) = installed - normalised((ROOT / "constraints.txt").read_text().splitlines())
    assert unpinned.startswith("dfs-raft==")
    assert any(name.startswith("uvloop==") for name in installed)


@pytest.mark.parametrize("program", ["docker-compose", "podman-compose"])
def test_compose_file_keeps_objects_across_down_and_up(program, docker_api, monkeypatch):
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    monkeypatch.chdir(ROOT)
    up = documented("use-docker-compose").replace("docker compose", program)
    assert "MINIO_ROOT_PASSWORD" in shell(f"unset DFS_S3_SECRET_ACCESS_KEY; ! {up}")

    shell(up)
    wait_healthy(first := shell("docker ps --quiet"))
    store(client(), "uploads", create=False)
    shell(up.replace("up --detach", "down"))

    shell(up)
    wait_healthy(second := shell("docker ps --quiet"))
    assert second != first
    assert contents(client(), "uploads") == OBJECTS
    stop(second)
