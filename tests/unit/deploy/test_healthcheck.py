"""The image's health check finds the container's gateway, and as `mc` succeeds only for a server that is ready."""

import json
import runpy
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from dfs.testing.cluster import WAIT_S
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.serve import running_serve

SCRIPT = Path(__file__).parents[3] / "deploy/healthcheck.py"
SECRET = "a/secret@1"
local_url = runpy.run_path(str(SCRIPT))["local_url"]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(self.server.statuses.pop(0))
        self.end_headers()


@pytest.fixture
def server():
    """A server that answers with its `statuses`, in order."""
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.statuses = f"http://127.0.0.1:{server.server_port}", []
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def run(tmp_path):
    def run(name, *arguments, **variables):
        if not (tmp_path / name).exists():
            (tmp_path / name).symlink_to(SCRIPT)
        command, environment = [sys.executable, "-IS", tmp_path / name, *arguments], {"TMPDIR": tmp_path, **variables}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert "Traceback" not in done.stderr
        assert SECRET not in done.stdout + done.stderr
        return done

    return run


@pytest.mark.parametrize(
    ("arguments", "url"),
    [
        ("s3 --listen=0.0.0.0:9100 --supervised", "http://127.0.0.1:9100"),
        ("s3 --listen=[::]:9100 --supervised", "http://127.0.0.1:9100"),
        ("s3 --listen=minio:9100 --supervised --certificate=a.pem", "https://minio:9100"),
        ("s3 --listen=0.0.0.0:9100", "http://127.0.0.1:9000"),
        ("web --listen=0.0.0.0:9001 --supervised", "http://127.0.0.1:9000"),
    ],
)
def test_default_url_is_that_of_the_supervised_gateway(tmp_path, arguments, url):
    for pid, command in enumerate([b"sh -c \xff ", None, f"python -m dfs {arguments} ".encode()], start=1):
        (tmp_path / str(pid)).mkdir()
        if command:  # or the process has exited
            (tmp_path / f"{pid}/cmdline").write_bytes(command.replace(b" ", b"\0"))
    assert local_url(tmp_path) == url


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_gateway_of_dfs_serve_is_found(tmp_path, run):
    certificate, key = write_certificate(tmp_path)
    with running_serve(tmp_path / "data", f"--certificate={certificate}", f"--private-key={key}") as serve:
        url, processes = serve.printed("S3 endpoint"), tmp_path / "proc"
        processes.mkdir()
        for pid in serve.children.values():  # other tests run gateways too
            (processes / str(pid)).symlink_to(f"/proc/{pid}")
        assert local_url(processes) == url
        assert run("mc", "ready", "local", MC_HOST_local=url).returncode == 0


def test_check_fails_at_once_if_the_gateway_is_not_ready(run, server):
    server.statuses += [503, 200]
    assert [run("dfs-healthcheck", server.url).returncode for _ in range(2)] == [1, 0]


@pytest.mark.parametrize("name", ["mc", "mcli"])
def test_ready_waits_for_the_server_of_the_alias(run, server, name):
    server.statuses += [200, 503, 200]
    assert run(name, "alias", "set", "local", server.url, "admin", SECRET, "--api", "S3v4").returncode == 0
    done = run(name, "--quiet", "ready", "--insecure", "local/", "--cluster-read")
    assert (done.returncode, done.stdout, server.statuses) == (0, "The cluster 'local/' is ready\n", [])
    assert "503" in done.stderr


def test_alias_can_come_from_a_variable(run, server):
    server.statuses += [200]
    done = run("mc", "ready", "store", "--json", MC_HOST_store=server.url.replace("//", f"//admin:{SECRET}@"))
    assert json.loads(done.stdout) == {"status": "success", "alias": "store", "healthy": True}


def test_alias_of_a_server_that_is_not_ready_is_not_set(run, server):
    server.statuses += [503]
    assert run("mc", "alias", "set", "store", server.url, "admin", SECRET).returncode == 1
    done = run("mc", "ready", "store")
    assert (done.returncode, "unknown alias" in done.stderr) == (1, True)


@pytest.mark.parametrize(("alias", "directory", "message"), [("../a", ".", "invalid alias"), ("a", "none", "No such")])
def test_alias_that_cannot_be_stored_is_an_error(run, server, tmp_path, alias, directory, message):
    server.statuses += [200]
    done = run("mc", "alias", "set", alias, server.url, "admin", SECRET, TMPDIR=tmp_path / directory)
    assert (done.returncode, message in done.stderr) == (1, True)


@pytest.mark.parametrize(
    "arguments", ["", "mb local/photos", "ready", "ready local --maintenance", f"admin user add local app -{SECRET}"]
)
def test_other_commands_name_the_image_of_the_real_client(run, arguments):
    done = run("mc", *arguments.split())
    assert (done.returncode, done.stdout) == (1, "")
    assert "not MinIO's client" in done.stderr
    assert "quay.io/minio/mc" in done.stderr
