"""`dfs serve` stores objects with the chosen credentials, supervises its children, and starts from a copy."""

from __future__ import annotations

import http.client
import json
import os
import random
import signal
import subprocess
from contextlib import closing

import pytest
from botocore.credentials import Credentials

from dfs.local.process import ProcessIdentity
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.frontends.s3 import error_code
from tests.support.frontends.serve import CHOSEN, FREE_PORTS, running_serve

DATA = random.Random(1).randbytes(3 * 2**20)


def log_in(origin, **fields):
    with closing(http.client.HTTPConnection(origin.removeprefix("http://"), timeout=WAIT_S)) as connection:
        connection.request(
            "POST", "/api/login", json.dumps(fields), {"Origin": origin, "Content-Type": "application/json"}
        )
        return connection.getresponse().status


def put_across_sigterm(serve, target):
    """Send SIGTERM after the gateway has asked for the body of an upload; return the upload's status."""
    headers = serve.gateway.signed_headers(CHOSEN, "PUT", target, DATA)
    with closing(http.client.HTTPConnection(serve.gateway.address, timeout=WAIT_S)) as connection:
        connection.request("PUT", target, None, {**headers, "Content-Length": len(DATA), "Expect": "100-continue"})
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 100")
        serve.process.terminate()
        serve.wait_for("web stopped")
        serve.process.terminate()  # a repeated signal does not cut the wait short
        connection.send(DATA)
        return connection.getresponse().status


@pytest.mark.timeout(180)
def test_objects_survive_a_crashed_master_a_stop_and_a_restore(tmp_path):
    with running_serve(tmp_path / "data", "--bucket", "photos") as serve, serve.gateway.boto3(CHOSEN) as s3:
        assert "Only one copy of the data is kept" in serve.log
        wait_until(lambda: serve.gateway.send("GET", "/-/ready")[0] == 200, WAIT_S, "the gateway is ready")
        s3.put_object(Bucket="photos", Key="before", Body=DATA)

        os.kill(serve.children["m1"], signal.SIGKILL)
        second = serve.run_cli("serve", str(serve.directory), *FREE_PORTS)
        assert (second.returncode != 0, "`dfs serve`" in second.stderr) == (True, True), second.stderr
        origin, _, code = serve.run_cli("web", "--link").stdout.strip().partition("/#login=")
        assert s3.get_object(Bucket="photos", Key="before")["Body"].read() == DATA
        assert origin == serve.printed("dashboard")
        assert log_in(origin, code=code) == log_in(origin, code=serve.printed("login link").partition("=")[2]) == 200
        assert log_in(origin, key_id=CHOSEN.access_key, secret=CHOSEN.secret_key) == 200

        assert put_across_sigterm(serve, "/photos/during") == 200
        assert serve.process.wait(WAIT_S) == 0
        assert "master_stopped" in serve.log
        assert CHOSEN.secret_key not in serve.log

    subprocess.run("cp -r data restored && chmod -R go+rX restored", shell=True, cwd=tmp_path, check=True)
    changed = Credentials(CHOSEN.access_key, "another secret")
    with running_serve(tmp_path / "restored", "--bucket", "photos", "--bucket", "logs", credentials=changed) as serve:
        with serve.gateway.boto3(changed) as s3, serve.gateway.boto3(CHOSEN) as old:
            assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["logs", "photos"]
            for key in ("before", "during"):
                assert s3.get_object(Bucket="photos", Key=key)["Body"].read() == DATA
            assert error_code(old.list_buckets) == "SignatureDoesNotMatch"

        children = [ProcessIdentity.of(pid) for pid in serve.children.values()]
        serve.stop(signal.SIGKILL)
        assert [child.wait_exited(WAIT_S) for child in children] == [True] * 4
