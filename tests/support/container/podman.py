"""What the scenarios do with containers, and with the gateway in them."""

import io
import json
import random
import re
import subprocess

import boto3
from botocore.config import Config

from dfs.testing.cluster import wait_until

KEY_ID, SECRET = "admin", "choose-a-long-secret"  # those of the guide
WAIT_S = 120
# The largest object is uploaded in parts.
OBJECTS = {f"dir/ü {size}": random.Random(size).randbytes(size) for size in (0, 100, 300_000, 20_000_000)}


def shell(script: str, *, check: bool = True) -> str:
    """Return the stdout and stderr of a script, in which `docker` is podman."""
    command = ["bash", "-euo", "pipefail", "-c", f'docker() {{ podman --log-level=fatal "$@"; }}\n{script}']
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert not (check and done.returncode), f"{script}\n{done.stdout}"
    return done.stdout.strip()


def printed_words(command: str) -> list[str]:
    """Return the words of a command's stdout. The engine and its helpers print warnings to stderr."""
    return shell(f"{command} 2>/dev/null").split()


def inspect(name: str = "dfs") -> dict:
    return json.loads(shell(f"docker container inspect {name}"))[0]


def is_healthy(name: str = "dfs") -> bool:
    """Run the container's health check. Without systemd, podman does not schedule it."""
    assert inspect(name)["State"]["Running"], shell(f"docker logs {name}")
    return subprocess.run(["podman", "healthcheck", "run", name], capture_output=True, check=False).returncode == 0


def wait_healthy(name: str = "dfs") -> None:
    wait_until(lambda: is_healthy(name), WAIT_S, "the container is healthy", interval_s=0.3)


def stop(name: str = "dfs") -> None:
    """Stop the container, which must exit without SIGKILL and log no error."""
    shell(f"docker stop {name}")
    log = shell(f"docker logs {name}")
    assert inspect(name)["State"]["ExitCode"] == 0, log
    assert not re.search(r"Traceback|\bERROR\b|child_killed", log), log


def client(secret: str = SECRET, url: str = "http://127.0.0.1:9000", **options):
    config = Config(signature_version="s3v4", retries={"total_max_attempts": 1})
    return boto3.client(
        "s3",
        "us-east-1",
        endpoint_url=url,
        aws_access_key_id=KEY_ID,
        aws_secret_access_key=secret,
        config=config,
        **options,
    )


def store(s3, bucket: str = "photos", *, create: bool = True) -> None:
    if create:
        s3.create_bucket(Bucket=bucket)
    for key, content in OBJECTS.items():
        s3.upload_fileobj(io.BytesIO(content), bucket, key)
    assert contents(s3, bucket) == OBJECTS


def contents(s3, bucket: str = "photos") -> dict[str, bytes]:
    keys = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket).search("Contents[].Key")
    return {key: s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys}


def processes(name: str = "dfs") -> dict[int, str]:
    """Return the command line of each process of the container, including zombies."""
    rows = (line.split(maxsplit=1) for line in shell(f"docker top {name} pid args").splitlines()[1:])
    return {int(pid): command for pid, command in rows}
