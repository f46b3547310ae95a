"""A minimal S3 client. It shares the CPUs with the server under test, where an SDK would be the bottleneck."""

import base64
import hashlib
import hmac
import re
import ssl
import time
from collections.abc import Iterator, Sequence
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from bench.demo import Failure
from bench.harness.aims import DFS
from dfs.config import MIB

ALGORITHM: Final = "AWS4-HMAC-SHA256"
TIMEOUT_S: Final = 120.0
URL_LIFETIME_S: Final = 3600
PAGE_KEYS: Final = 1000
_KEY: Final = re.compile(r"<Key>([^<]*)</Key>")

Text = Annotated[str, msgspec.Meta(min_length=1)]


class S3Server(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An S3 endpoint with its credentials, as a `[[peer]]` table describes it."""

    name: Text  # with the version
    url: Annotated[str, msgspec.Meta(pattern=r"^https?://[^/?#@\s]+/?$")]
    access_key: Text
    secret_key: Text
    certificate: str = ""  # a PEM file that its clients trust
    region: Text = "us-east-1"
    network_namespace: str = ""  # which its clients enter


class _PeersFile(msgspec.Struct, forbid_unknown_fields=True):
    peer: list[S3Server]


def read_peers(path: Path) -> list[S3Server]:
    """Return the servers in a TOML file. Raise `Failure` if it is invalid."""
    try:
        peers = msgspec.toml.decode(path.read_text(encoding="utf-8-sig"), type=_PeersFile).peer
    except (msgspec.DecodeError, UnicodeError) as error:
        raise Failure(f"{path} is not a UTF-8 TOML file of [[peer]] tables: {error}") from None
    if len({DFS, *(peer.name for peer in peers)}) <= len(peers):
        raise Failure(f"{path}: the peers' names must differ from each other and from {DFS!r}")
    return peers


class BucketClient:
    """Sends requests for one bucket over one persistent connection, with presigned URLs that are computed once."""

    def __init__(self, server: S3Server, bucket: str) -> None:
        url = urlsplit(server.url)
        self._name, self._host, self._bucket = server.name, url.netloc, bucket
        self._connection = HTTPConnection(url.netloc, timeout=TIMEOUT_S)
        if url.scheme == "https":
            context = ssl.create_default_context(cafile=server.certificate or None)
            self._connection = HTTPSConnection(url.netloc, timeout=TIMEOUT_S, context=context)
        self._time = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        self._scope = f"{self._time[:8]}/{server.region}/s3/aws4_request"
        self._signing_key = f"AWS4{server.secret_key}".encode()
        for part in self._scope.split("/"):
            self._signing_key = hmac.digest(self._signing_key, part.encode(), "sha256")
        self._query = _encoded(
            {
                "X-Amz-Algorithm": ALGORITHM,
                "X-Amz-Credential": f"{server.access_key}/{self._scope}",
                "X-Amz-Date": self._time,
                "X-Amz-Expires": str(URL_LIFETIME_S),
                "X-Amz-SignedHeaders": "host",
            }
        )
        self._urls: dict[tuple[str, str, str], str] = {}
        self._buffer = memoryview(bytearray(MIB))

    def close(self) -> None:
        self._connection.close()

    def create_bucket(self) -> None:
        self._request("PUT").read()

    def delete_bucket(self) -> None:
        """Delete all objects, and then the bucket."""
        while keys := self.list_keys(""):
            self._delete(keys)
        self._request("DELETE").read()

    def put(self, key: str, content: memoryview) -> None:
        self._request("PUT", key, body=content).read()

    def get(self, key: str) -> Iterator[memoryview]:
        """Yield the content of an object. Each piece is valid until the next one is requested."""
        response = self._request("GET", key)
        while size := response.readinto(self._buffer):
            yield self._buffer[:size]

    def list_keys(self, prefix: str) -> list[str]:
        """Return the first page of keys with a prefix, still XML-escaped."""
        query = _encoded({"list-type": "2", "max-keys": str(PAGE_KEYS), "prefix": prefix})
        return _KEY.findall(self._request("GET", query=query).read().decode())

    def list_versions(self, prefix: str, limit: int) -> list[str]:
        """Return the key of each version in the first page."""
        query = _encoded({"max-keys": str(limit), "prefix": prefix, "versions": ""})
        return _KEY.findall(self._request("GET", query=query).read().decode())

    def _delete(self, keys: Sequence[str]) -> None:
        objects = "".join(f"<Object><Key>{key}</Key></Object>" for key in keys)
        body = f"<Delete><Quiet>true</Quiet>{objects}</Delete>".encode()
        md5 = base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()
        result = self._request("POST", query="delete=", body=body, headers={"Content-MD5": md5}).read()
        if b"<Error>" in result:
            raise Failure(f"{self._name}: cannot delete the objects in the bucket {self._bucket}: {result[:300]!r}")

    def _request(
        self,
        method: str,
        key: str = "",
        query: str = "",
        body: bytes | memoryview | None = None,
        headers: dict[str, str] | None = None,
    ) -> HTTPResponse:
        if (url := self._urls.get((method, key, query))) is None:
            url = self._urls[method, key, query] = self.presigned(method, key, query)
        try:
            self._connection.request(method, url, body, headers or {})
            response = self._connection.getresponse()
        except (OSError, HTTPException) as error:
            raise Failure(f"{self._name}: {method} /{self._bucket}/{key}: {error!r}") from None
        if response.status not in (200, 204):
            raise Failure(f"{self._name}: {method} /{self._bucket}/{key}: {response.status} {response.read(300)!r}")
        return response

    def presigned(self, method: str, key: str, query: str) -> str:
        """Sign with version 4. The names in `query` are sorted and in lower case, so they follow `X-Amz-*`."""
        path = quote(f"/{self._bucket}/{key}" if key else f"/{self._bucket}")
        query = f"{self._query}&{query}" if query else self._query
        request = f"{method}\n{path}\n{query}\nhost:{self._host}\n\nhost\nUNSIGNED-PAYLOAD"
        text = f"{ALGORITHM}\n{self._time}\n{self._scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        return f"{path}?{query}&X-Amz-Signature={hmac.digest(self._signing_key, text.encode(), 'sha256').hex()}"


def _encoded(parameters: dict[str, str]) -> str:
    return urlencode(parameters, quote_via=quote)
