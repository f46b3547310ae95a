"""Temporary S3 servers: dfs and MinIO, each with one drive and as an encrypted cluster."""

import os
import re
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from bench.demo import Failure
from bench.harness.aims import DFS
from bench.harness.network import SERVERS, enter, is_permitted, separate_hosts
from bench.harness.s3_client import BucketClient, S3Server
from dfs.admin.local.ports import free_ports
from dfs.testing.cluster import ClusterUnderTest, wait_until
lazy from tests.support.frontends.certificate import write_certificate

GATEWAY_OPTIONS: Final = ("--no-request-log",)  # MinIO logs no requests by default
MINIO_NODES: Final = 4
START_WAIT_S: Final = 90.0
_USER: Final = "bench"
_MINIO_SETTINGS: Final = {
    "MINIO_UPDATE": "off",
    "MINIO_CALLHOME_ENABLE": "off",
    "MINIO_ROOTDRIVE_THRESHOLD_SIZE": "1MiB",
}


def program(name: str) -> str:
    """Return the path of a peer's program, preferring the one that `make programs` has installed."""
    directories = os.pathsep.join((str(Path(sys.prefix, "programs", "bin")), os.environ["PATH"]))
    if (path := shutil.which(name, path=directories)) is None:
        raise Failure(f"{name} is not installed; see `make programs`")
    return path


@contextmanager
def gateway_of(cluster: ClusterUnderTest, *, is_https: bool = False) -> Iterator[S3Server]:
    """Run a gateway on a free port, and create an access key for it."""
    with cluster.client() as client:
        key = client.keys.key_file(client.keys.create(_USER, "/", "read,list,write")).key
    command = [sys.executable, "-P", "-m", "dfs", "--config", str(cluster.config_path), "s3", "--listen", "127.0.0.1:0"]
    certificate = ""
    if is_https:
        certificate, private_key = map(str, write_certificate(cluster.folder))
        command += ["--certificate", certificate, "--private-key", private_key]
    variables = {"DFS_KEY_FILE": "", "DFS_SETTINGS": str(cluster.folder / "metadata.json")}
    with _running([*command, *GATEWAY_OPTIONS], cluster.folder, variables, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None, "stdout is a pipe"
        if (url := re.search(r"https?://\S+", process.stdout.readline())) is None:
            raise Failure("the S3 gateway did not start")
        yield S3Server(DFS, url[0], key.id.hex().upper(), key.secret.hex(), certificate=certificate)


@contextmanager
def one_drive(name: str, command: Sequence[str], directory: Path) -> Iterator[S3Server]:
    """Run `minio` or `dfs` with the same arguments and variables, and otherwise with its defaults."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    server = S3Server(name, f"http://{address}", _USER, secrets.token_hex())
    directory.mkdir()
    variables = _root_user(server) | ({} if name == DFS else _MINIO_SETTINGS)
    with _running([*command, "server", "data", "--address", address], directory, variables):
        yield _when_ready(server)


@contextmanager
def minio_nodes(directory: Path) -> Iterator[S3Server]:
    """Run a MinIO cluster with one drive per node, and with TLS between the nodes and to clients.

    In a container, the nodes refuse a loopback address. They therefore get a network namespace, which clients enter.
    """
    if not is_permitted():
        raise Failure("a MinIO cluster requires root and iproute2")
    with ExitStack() as stack:
        host = stack.enter_context(separate_hosts([SERVERS]))[SERVERS]
        (trusted := directory / "certs" / "CAs").mkdir(parents=True)
        certificate, private_key = write_certificate(directory, host.address)
        certificate.copy_into(trusted)
        certificate.copy(trusted.parent / "public.crt")
        private_key.move(trusted.parent / "private.key")
        addresses = [f"{host.address}:{port}" for port in free_ports(MINIO_NODES)]
        drives = [f"https://{address}{directory}/d{number}" for number, address in enumerate(addresses)]
        server = S3Server(
            minio_name(),
            f"https://{addresses[0]}",
            _USER,
            secrets.token_hex(),
            certificate=str(certificate),
            network_namespace=host.namespace,
        )
        for address in addresses:
            command = [*host.launcher(), program("minio"), "server", "--address", address, "-S", "certs", *drives]
            stack.enter_context(_running(command, directory, _root_user(server) | _MINIO_SETTINGS))
        yield _when_ready(server)


def minio_name() -> str:
    text = subprocess.check_output([program("minio"), "--version"], text=True)
    if (date := re.search(r"\d{4}-\d\d-\d\d", text)) is None:
        raise Failure(f"`minio --version` names no release: {text!r}")
    return f"MinIO {date[0]}"


def _root_user(server: S3Server) -> dict[str, str]:
    return {"MINIO_ROOT_USER": server.access_key, "MINIO_ROOT_PASSWORD": server.secret_key, "MINIO_BROWSER": "off"}


def _when_ready(server: S3Server) -> S3Server:
    def accepts_buckets() -> bool:
        with closing(BucketClient(server, f"probe-{secrets.token_hex(4)}")) as client:
            try:
                client.create_bucket()
            except Failure:
                return False
        return True

    with ThreadPoolExecutor(1, initializer=enter, initargs=(server.network_namespace,)) as inside:
        inside.submit(wait_until, accepts_buckets, START_WAIT_S, f"{server.name} accepts requests").result()
    return server


@contextmanager
def _running(
    command: Sequence[str], directory: Path, variables: Mapping[str, str], stdout: int | None = None
) -> Iterator[subprocess.Popen[str]]:
    """Run a server in its own session, so that it outlasts Ctrl-C until the bucket is deleted."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DFS_", "MINIO_"))}
    environment |= {"HOME": str(directory), **variables}
    with (
        (directory / "s3.log").open("a", encoding="utf-8") as log,
        subprocess.Popen(
            command, cwd=directory, env=environment, stdout=stdout or log, stderr=log, text=True, start_new_session=True
        ) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()
