"""A cluster with its administrator's shell and an S3 gateway without HTTP, for the tests of saved settings."""

import json
import shlex
from contextlib import chdir, closing, contextmanager
from unittest import mock

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.http.messages import Request
from dfs.net.key_file import KeyFile
from dfs.s3.context import Settings
from dfs.s3.gateway import Gateway
from dfs.s3.setting_survey import record_root
from tests.support.in_process.cluster import MemoryCluster

LIFECYCLE = (
    b"<LifecycleConfiguration><Rule><ID>tmp</ID><Status>Enabled</Status><Filter><Prefix>tmp/</Prefix></Filter>"
    b"<Expiration><Days>7</Days></Expiration></Rule></LifecycleConfiguration>"
)


def public_policy(bucket):
    allowed = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
    return json.dumps({"Statement": [allowed]}).encode()


class Site:
    """`folder` is the working directory of the site's commands."""

    def __init__(self, client, folder):
        self.client, self.folder = client, folder

    def run(self, *lines, code=0, **options):
        """Run command lines, which may contain `&&`, and return the result of the last command."""
        for command in (command for line in lines for command in line.split(" && ")):
            with chdir(self.folder):
                result = CliRunner().invoke(cli, shlex.split(command)[1:], obj=Cli(client=self.client), **options)
            assert result.exit_code == code, (command, result.output)
            assert "a bug in dfs" not in result.stderr
        return result

    def saved(self):
        return self.run("dfs admin settings save").stdout_bytes

    def s3(self, key_file, method, target, body=b"", root="/"):
        """Return the status and body of a request that is signed with a key file, or anonymous if that is None."""
        status, _, content = self.exchange(key_file, method, target, body, root=root)
        return status, content

    def exchange(self, key_file, method, target, body=b"", headers=None, root="/"):
        """As `s3`, but with headers; return (status, headers, body)."""
        signed = AWSRequest(method, f"http://127.0.0.1{target}", headers or {}, body)
        if key_file is not None:
            key = KeyFile.load(self.folder / key_file).key
            S3SigV4Auth(Credentials(key.id.hex().upper(), key.secret.hex()), "s3", "us-east-1").add_auth(signed)
        path, _, query = target.partition("?")
        headers = {"host": "127.0.0.1", "content-length": str(len(body))} | {
            name.lower(): value for name, value in signed.headers.items()
        }
        record_root(self.client, root)
        node = type(self.client)(self.client.access)
        with node, closing(Gateway(node, Settings(root), mock.Mock(), 0)) as gateway:
            response = gateway.handle(Request(method, path, query, headers, iter([body])))
            content = response.body if isinstance(response.body, bytes) else b"".join(response.body)
            return response.status, {name.lower(): value for name, value in dict(response.headers).items()}, content


@contextmanager
def new_site(directory, chunk_servers=1):
    (folder := directory / "home").mkdir(parents=True)
    with MemoryCluster(directory, chunk_servers=chunk_servers, replication=1) as cluster, cluster.client() as client:
        yield Site(client, folder)
