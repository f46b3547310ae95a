"""Detection of virtual-hosted-style requests (`BUCKET.HOST/KEY`) to a host that is not a `--domain`.

The gateway refuses such a request, because read as path-style it would name another bucket. Nothing in the request
marks its style, so the gateway decides from its own names, from the names of the buckets, and from the operation.

A doubtful CreateBucket is refused too, because it looks like a virtual-hosted put of an empty object. A refusal loses
nothing, but a wrong guess would report an object as stored.
"""

import re
import socket
import time
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.client.status import entry_status
from dfs.errors import InvalidName, LinkLoop, NotADirectory, NotFound
from dfs.http.messages import require_thread
from dfs.net.parts import Kind
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.host_names import host_name
from dfs.s3.protocol.request import S3Request, is_dns_compatible

CACHE_S: Final = 5  # how long the gateway remembers whether a bucket with the name of a host exists
CACHE_SIZE: Final = 256
LABELS_MAX: Final = 8  # of a bucket name in a host name; each costs a lookup
PUT_WITHOUT_KEY: Final = (
    "A PUT without a key creates a bucket; virtual-hosted addresses need the gateway option --domain."
)
_IPV4: Final = re.compile(r"[0-9]+(\.[0-9]+){3}")
_BUCKET_PARAMETERS: Final = ("list-type", "delimiter", "marker", "max-keys", "encoding-type", "location", "uploads")
_OBJECT_PARAMETERS: Final = ("uploadId", "partNumber")


class VirtualHosts:
    """The check of the Host header. `node` holds the cluster secret, because an access key may not see the bucket."""

    def __init__(self, node: DfsClient, root: str, server_names: Iterable[str]) -> None:
        self._node, self._root = node, root
        self._server_names = frozenset(map(host_name, server_names))
        self._machine = host_name(socket.gethostname()).partition(".")[0]
        self._cached = lru_cache(CACHE_SIZE)(self._is_bucket)

    def check(self, request: S3Request) -> None:
        """Raise `S3Error` if an authenticated request is virtual-hosted, but was parsed as path-style."""
        if request.is_virtual_hosted:
            return
        period = int(time.monotonic()) // CACHE_S
        bucket = bucket_in_host(request, self._server_names, self._machine, lambda name: self._cached(name, period))
        if bucket:  # the bucket in the path may have been created just now
            bucket = bucket_in_host(request, self._server_names, self._machine, lambda name: self._is_bucket(name, 0))
        if bucket:
            raise virtual_hosted(
                f"the host name begins with the bucket name {bucket!r}",
                " If this host name is the gateway's own, start the gateway with --server-name.",
            )

    def _is_bucket(self, name: str, _period: int) -> bool:
        require_thread()
        try:
            return entry_status(self._node, paths.join(self._root, name)).kind is Kind.DIRECTORY
        except NotFound, NotADirectory, LinkLoop, InvalidName:
            return False


def bucket_in_host(
    request: S3Request, server_names: frozenset[str], machine: str, is_bucket: Callable[[str], bool]
) -> str:
    """Return the bucket that the Host header names, or "" for a path-style request.

    A name below an IP address or a server name is always virtual. Any other is virtual if it consists of the name of a
    bucket other than the one in the path, and `localhost` or a name of this machine, whose short name is `machine`.
    Another likely name of the gateway counts only if the gateway knows its own names, or the path has no valid bucket.
    """
    host = host_name(request.headers.get("host", ""))
    if host in server_names or not _has_labels(host):
        return ""
    labels = host.split(".", LABELS_MAX)
    splits = [(".".join(labels[:count]), ".".join(labels[count:])) for count in range(1, len(labels))]
    for bucket, rest in splits:
        if rest in server_names or _IPV4.fullmatch(rest):
            return bucket
    if labels[0] == machine:
        return ""
    for bucket, rest in splits:
        is_own = rest == "localhost" or rest.partition(".")[0] == machine
        is_candidate = (is_own or _may_be_gateway(rest)) and bucket != request.bucket and is_dns_compatible(bucket)
        if not (is_candidate and is_bucket(bucket)):
            continue
        if is_own or server_names or (request.bucket and not is_bucket(request.bucket)):
            return bucket
    return ""


def _may_be_gateway(name: str) -> bool:
    """Whether a name is more likely a host than a domain, such as `lan`, `example.com` or a Kubernetes namespace."""
    labels = name.split(".")
    return len(labels) > 2 and "svc" not in labels[:2]


def check_path(request: S3Request) -> None:
    """Refuse a request to a DNS name whose path lacks the bucket or the key that its operation needs."""
    if request.key or request.is_virtual_hosted or not _has_labels(host_name(request.headers.get("host", ""))):
        return
    if not request.bucket:
        if request.method != "GET" or any(name in request.query for name in _BUCKET_PARAMETERS):
            raise virtual_hosted("the path has no bucket")
    elif (
        any(name in request.query for name in _OBJECT_PARAMETERS)
        or "x-amz-copy-source" in request.headers
        or (request.method == "POST" and "uploads" in request.query)
    ):
        raise virtual_hosted("the path has no key")


def virtual_hosted(evidence: str, advice: str = "") -> S3Error:
    return S3Error(
        "NotImplemented",
        f"The request seems to be virtual-hosted, because {evidence}, but the gateway does not serve its domain. "
        "Start the gateway with --domain, or configure the client to use path-style addresses "
        f"(http://HOST/BUCKET/KEY).{advice}",
    )


def _has_labels(host: str) -> bool:
    return "." in host and not _IPV4.fullmatch(host)
