"""The configurations that dfs does not store: encryption, replication and the like.

Each is always in S3's initial state. A request that reads that state, or asks for it, gets the same answer as from S3.
A request for any other state is refused with 501.
"""

from collections.abc import Collection
from typing import Final

from dfs.http.messages import Response
from dfs.s3.context import Context
from dfs.s3.protocol.documents import DOCUMENT_SIZE_MAX, document, fields, parse_document
from dfs.s3.protocol.errors import S3Error, not_implemented

_ABSENT: Final = {  # subresource: the error code for a bucket without this configuration
    "encryption": "ServerSideEncryptionConfigurationNotFoundError",
    "ownershipControls": "OwnershipControlsNotFoundError",
    "publicAccessBlock": "NoSuchPublicAccessBlockConfiguration",
    "replication": "ReplicationConfigurationNotFoundError",
    "website": "NoSuchWebsiteConfiguration",
}
_INITIAL: Final = {  # subresource: the root element and the content of the initial document
    "accelerate": ("AccelerateConfiguration", ""),
    "logging": ("BucketLoggingStatus", ""),
    "notification": ("NotificationConfiguration", ""),
    "requestPayment": ("RequestPaymentConfiguration", fields(Payer="BucketOwner")),
}
_COLLECTIONS: Final = {  # subresource: the root element of a list of configurations that have IDs
    "analytics": "ListBucketAnalyticsConfigurationResult",
    "intelligent-tiering": "ListBucketIntelligentTieringConfigurationsOutput",
    "inventory": "ListInventoryConfigurationsResult",
    "metrics": "ListMetricsConfigurationsResult",
}
_WRITABLE: Final[dict[str, tuple[str, Collection[tuple[str, str]]]]] = {
    # subresource: the root element, and the (name, text) of the children that ask for nothing new
    "accelerate": ("AccelerateConfiguration", {("Status", "Suspended")}),
    "logging": ("BucketLoggingStatus", ()),
    "notification": ("NotificationConfiguration", ()),
    "requestPayment": ("RequestPaymentConfiguration", {("Payer", "BucketOwner")}),
}
READABLE: Final = frozenset({*_ABSENT, *_INITIAL, *_COLLECTIONS})
WRITABLE: Final = frozenset(_WRITABLE)
DELETABLE: Final = frozenset(_ABSENT)


def get_bucket_configuration(context: Context) -> Response:
    context.require_bucket()
    name = _subresource(context, READABLE)
    if name in _INITIAL:
        return document(*_INITIAL[name])
    if name in _COLLECTIONS and "id" not in context.request.query:
        return document(_COLLECTIONS[name], fields(IsTruncated=False))
    raise S3Error(_ABSENT.get(name, "NoSuchConfiguration"), f"The bucket has no {name} configuration.")


def put_configuration(context: Context) -> Response:
    context.require_bucket()
    name = _subresource(context, WRITABLE)
    root, initial = _WRITABLE[name]
    for child in parse_document(context.payload.read(DOCUMENT_SIZE_MAX), root):
        if len(child) or (child.tag, (child.text or "").strip()) not in initial:
            raise not_implemented(f"the subresource {name!r}")
    return Response()


def delete_configuration(context: Context) -> Response:
    context.require_bucket()
    return Response(204)


def _subresource(context: Context, names: frozenset[str]) -> str:
    return min(names.intersection(context.request.query))
