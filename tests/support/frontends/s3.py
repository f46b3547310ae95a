"""A `dfs s3` process for tests, and clients that can reach nothing but it."""

import http.client
import os
import re
import subprocess
import sys
from contextlib import closing, contextmanager
from dataclasses import dataclass

import boto3
import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

REGION = "us-east-1"
ISOLATED = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
}


def new_credentials(client, name, path="/", rights="read,list,write"):
    key = client.keys.key_file(client.keys.create(name, path, rights)).key
    return Credentials(key.id.hex().upper(), key.secret.hex())


@dataclass
class Gateway:
    url: str
    process: subprocess.Popen

    @property
    def address(self):
        return self.url.partition("://")[2]

    @contextmanager
    def boto3(self, credentials, *, verify=None, **options):
        """Yield a client that ignores proxies and the user's configuration, and does not retry by default."""
        options = {"retries": {"total_max_attempts": 1}, "proxies": {}, "max_pool_connections": 64, **options}
        with pytest.MonkeyPatch.context() as patch:
            for name in [name for name in os.environ if name.startswith("AWS_")]:
                patch.delenv(name)
            for name, value in ISOLATED.items():
                patch.setenv(name, value)
            session = boto3.Session(credentials.access_key, credentials.secret_key, region_name=REGION)
            client = session.client("s3", endpoint_url=self.url, verify=verify, config=Config(**options))
        with closing(client):
            yield client

    def environment(self, credentials):
        """Return the environment for a client program."""
        kept = {name: value for name, value in os.environ.items() if not re.match(r"(?i)aws_|.*_proxy$", name)}
        keys = {"AWS_ACCESS_KEY_ID": credentials.access_key, "AWS_SECRET_ACCESS_KEY": credentials.secret_key}
        return {**kept, **ISOLATED, **keys, "AWS_ENDPOINT_URL": self.url, "AWS_DEFAULT_REGION": REGION}

    def signed_headers(self, credentials, method, target, body=b"", headers=None):
        request = AWSRequest(method, self.url + target, headers or {}, body)
        _Signer(credentials, "s3", REGION).add_auth(request)
        return dict(request.headers)

    def send(self, method, target, body=b"", headers=None):
        """Send a request exactly as given; return (status, S3 error code or "", body)."""
        with closing(http.client.HTTPConnection(self.address, timeout=60)) as connection:
            connection.request(method, target, body, headers or {})
            response = connection.getresponse()
            content = response.read()
        code = re.search(rb"<Error><Code>(\w+)", content) if response.status >= 400 else None
        return response.status, code[1].decode() if code else "", content

    def send_signed(self, credentials, method, target, body=b"", headers=None):
        return self.send(method, target, body, self.signed_headers(credentials, method, target, body, headers))


class _Signer(S3SigV4Auth):
    """botocore's signer, which here keeps an x-amz-content-sha256 header that the test has set."""

    def _modify_request_before_signing(self, request):
        given = request.headers.get("x-amz-content-sha256")
        super()._modify_request_before_signing(request)
        if given is not None:
            request.headers.replace_header("x-amz-content-sha256", given)


@contextmanager
def running_gateway(cluster, *arguments, workers=1, launcher=()):
    command = [*launcher, sys.executable, "-P", "-m", "dfs", "--config", str(cluster.config_path), "s3"]
    command += ["--listen", "127.0.0.1:0", "--workers", str(workers), *arguments]
    environ = {**os.environ, "DFS_KEY_FILE": "", "DFS_SETTINGS": str(cluster.folder / "metadata.json")}
    # Linux can divide the CPU by session (autogroups). Like the other daemons, the gateway needs its own share.
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environ, start_new_session=True) as process:
        try:
            url = re.search(r"https?://\S+", process.stdout.readline())
            assert url, "the gateway did not start"
            yield Gateway(url[0], process)
        finally:
            process.terminate()


def error_code(call, *arguments, **keywords):
    """Return the code of the S3 error that a boto3 call must raise."""
    with pytest.raises(ClientError) as raised:
        call(*arguments, **keywords)
    return raised.value.response["Error"]["Code"]
