"""Fuzz targets for the credentials file and the Host header of the S3 gateway."""

from contextlib import suppress

from dfs import paths
from dfs.s3 import credentials
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.host_names import NAME_SIZE_MAX, HostNames
from tests.support.fuzz.file_targets import Target

_FILE = "# users\n[alice]\naccess_key_id = a/b\nsecret_access_key = 100%#\"x'=y\n\n[bob]\naws_access_key_id=b\n"
_FILE += "aws_secret_access_key=12345678\n"


def s3_credentials(data: bytes) -> None:
    """The parser raises only `ConfigError`, and what it accepts is within the limits."""
    choices = credentials.parse_credentials(data, "file")
    assert choices
    for choice in choices:
        assert choice.key, "a section without a key would get a key with all rights"
        assert 0 < len(choice.access_key_id.encode("ascii")) <= credentials.ID_SIZE_MAX
        assert credentials.SECRET_SIZE_MIN <= len(choice.secret) <= credentials.SECRET_SIZE_MAX
        choice.secret.encode()


def s3_host(data: bytes) -> None:
    """A bucket in a host name is one valid path component."""
    hosts = HostNames(["example.com", "s3.example.com"], ["gw.example.com"])
    with suppress(S3Error):
        if bucket := hosts.bucket_of({"host": data.decode("latin-1")}):
            assert len(bucket) < NAME_SIZE_MAX
            assert not bucket.startswith(".")
            assert [*paths.split(f"/{bucket}")] == [bucket]


S3_OPERATOR_TARGETS: dict[str, Target] = {
    "s3_credentials": Target(s3_credentials, (_FILE.encode(), _FILE.replace("\n", "\r\n").encode("utf-16"))),
    "s3_host": Target(s3_host, (b"my.photos.S3.example.com.:9000", b"a.gw.example.com", b"[::1]:9000")),
}
