"""A MinIO server on loopback, as the reference for the S3 gateway."""

import base64
import hashlib
import http.client
import secrets
import shutil
import subprocess
from contextlib import closing, contextmanager

from botocore.credentials import Credentials

from dfs.admin.local.ports import free_ports
from dfs.testing.cluster import wait_until

PROGRAM = shutil.which("minio")


@contextmanager
def running_minio(directory):
    """Yield the address and the credentials of a server with one drive. It inherits no environment."""
    address, credentials = f"127.0.0.1:{free_ports(1)[0]}", Credentials("reference", secrets.token_hex(16))
    environment = {
        "HOME": str(directory),
        "MINIO_ROOT_USER": credentials.access_key,
        "MINIO_ROOT_PASSWORD": credentials.secret_key,
        "MINIO_UPDATE": "off",
        "MINIO_CALLHOME_ENABLE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_CI_CD": "on",  # small buffers, and a directory of the root file system may be a drive
    }
    command = [
        PROGRAM,
        "server",
        "--address",
        address,
        "--certs-dir",
        str(directory / "certs"),
        str(directory / "drive"),
    ]
    with (
        (directory / "minio.log").open("wb") as log,
        subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            wait_until(lambda: process.poll() is not None or _is_ready(address), 120, "MinIO is ready")
            assert process.poll() is None, (directory / "minio.log").read_text()
            yield address, credentials
        finally:
            process.kill()


def add_md5(params, **_):
    """A `before-call` handler for boto3. MinIO requires Content-MD5 where boto3 sends a newer checksum."""
    body = params["body"] if isinstance(params["body"], bytes) else params["body"].getvalue()
    params["headers"]["Content-MD5"] = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()


def _is_ready(address):
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        try:
            connection.request("GET", "/minio/health/cluster")
            return connection.getresponse().status == 200
        except OSError:
            return False
