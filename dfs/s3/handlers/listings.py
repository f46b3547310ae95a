"""ListObjects, ListObjectsV2 and ListObjectVersions."""

import base64
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, urlencode

from dfs.client.object_metadata.record import USER_PREFIX, Metadata, metadata_of
from dfs.client.object_metadata.stored_tags import tags_of
from dfs.client.objects import KeyPage, KeyVersion, VersionPage
from dfs.http.messages import Response
from dfs.net.parts import FileStatus
from dfs.net.stamps import NULL_ID, stamp_of, stored_stamp
from dfs.rules.upload_names import UPLOADS
from dfs.s3.context import Context
from dfs.s3.protocol.documents import document, element, escaped, exact_timestamp, fields, timestamp
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.metadata import etag_of, stored_headers
from dfs.s3.protocol.request import S3Request, check_version_id

KEYS_MAX: Final = 1000  # per page
_ELEMENT_NAME: Final = re.compile(r"[a-z0-9_.-]+")  # other header names would make the listing invalid XML


def list_objects(context: Context) -> Response:
    marker = context.request.query.get("marker", "")
    listing = _list(context, marker)
    page = fields(Marker=listing.encode(marker), NextMarker=listing.encode(listing.last) if listing.last else None)
    # SDKs decode the prefix of the other two listings only.
    head = _head(context.request, is_truncated=bool(listing.last), encodes_prefix=False)
    return document("ListBucketResult", head, page, listing.entries(context.owner()))


def list_objects_v2(context: Context) -> Response:
    query = context.request.query
    if query["list-type"] != "2":
        raise S3Error("InvalidArgument", "list-type must be 2.")
    token, start_after = query.get("continuation-token"), query.get("start-after")
    listing = _list(context, _parse_token(token) if token else start_after or "")
    page = fields(
        KeyCount=len(listing.page.objects) + len(listing.page.prefixes),
        ContinuationToken=token,
        NextContinuationToken=base64.urlsafe_b64encode(listing.last.encode()).decode() or None,
        StartAfter=listing.encode(start_after) if start_after else None,
    )
    owner = context.owner() if query.get("fetch-owner") == "true" else ""
    entries = listing.entries(owner, context if query.get("metadata") == "true" else None)
    return document("ListBucketResult", _head(context.request, is_truncated=bool(listing.last)), page, entries)


def list_object_versions(context: Context) -> Response:
    """List versions and delete markers in one sequence. An unversioned object is the single version `null`."""
    query, encode, owner = context.request.query, key_encoder(context.request), context.owner()
    marker, version_marker = query.get("key-marker", ""), query.get("version-id-marker", "")
    check_version_id(version_marker or None)
    page = _list_versions(context, marker, version_marker if marker else "")
    last_key, last_id = page.last if page.has_more else ("", "")
    head = _head(context.request, is_truncated=bool(last_key))
    head += fields(KeyMarker=encode(marker), VersionIdMarker=version_marker)
    if last_key:
        head += fields(NextKeyMarker=encode(last_key), NextVersionIdMarker=last_id or NULL_ID)
    entries = (_version_element(context, it, escaped(encode(it.key)), owner) for it in page.versions)
    return document("ListVersionsResult", head, *entries, _common_prefixes(page.prefixes, encode))


def _list_versions(context: Context, key: str, version_id: str) -> VersionPage:
    prefix, delimiter, limit = _selection(context.request)
    return context.bucket.list_versions(
        prefix, after=(key, version_id), delimiter=delimiter, limit=limit, hidden=UPLOADS
    )


def _version_element(context: Context, version: KeyVersion, key_markup: str, owner: str) -> str:
    """Point-in-time tools need the exact time at which a version became current, which an mtime need not be."""
    key, status, stamp, is_latest = version
    modified = exact_timestamp(stamp.time_us // 1000) if stored_stamp(status.xattrs) else timestamp(status.mtime_ms)
    head = f"<Key>{key_markup}</Key><LastModified>{modified}</LastModified>"
    tail = f"<VersionId>{stamp.version_id}</VersionId><IsLatest>{'true' if is_latest else 'false'}</IsLatest>{owner}"
    if stamp.is_marker:
        return element("DeleteMarker", head + tail)
    metadata = metadata_of(status)
    described = _described(context, key, status, metadata) if context.request.query.get("metadata") == "true" else ""
    return (
        f"<Version>{head}<ETag>{etag_of(status, metadata)}</ETag><Size>{metadata.size}</Size>"
        f"<StorageClass>STANDARD</StorageClass>{tail}{described}</Version>"
    )


def _selection(request: S3Request) -> tuple[str, str, int]:
    """Return the prefix, the delimiter and the size of the page."""
    limit = min(request.number("max-keys", KEYS_MAX), KEYS_MAX)
    return request.query.get("prefix", ""), request.query.get("delimiter", ""), limit


def _head(request: S3Request, *, is_truncated: bool, encodes_prefix: bool = True) -> str:
    (prefix, delimiter, limit), encode = _selection(request), key_encoder(request)
    return fields(
        Name=request.bucket,
        Prefix=encode(prefix) if encodes_prefix else prefix,
        Delimiter=encode(delimiter) or None,
        MaxKeys=limit,
        EncodingType=request.query.get("encoding-type"),
        IsTruncated=is_truncated,
    )


def _common_prefixes(prefixes: list[str], encode: Callable[[str], str]) -> str:
    return "".join([element("CommonPrefixes", fields(Prefix=encode(prefix))) for prefix in prefixes])


def key_encoder(request: S3Request) -> Callable[[str], str]:
    """Return the function that applies the request's encoding-type to a key."""
    encoding = request.query.get("encoding-type")
    if encoding not in (None, "url"):
        raise S3Error("InvalidArgument", "encoding-type must be url.")
    return quote if encoding else str


@dataclass(frozen=True, slots=True)
class _Listing:
    page: KeyPage
    encode: Callable[[str], str]

    @property
    def last(self) -> str:
        """The key or prefix after which the next page starts; empty on the last page."""
        return self.page.last if self.page.has_more else ""

    def entries(self, common: str, reader: Context | None = None) -> str:
        """Return the objects, each with the markup `common`, followed by the common prefixes.

        With a `reader`, each object also has the metadata that this request may see.
        """
        encode, parts = self.encode, []
        keys, time_s, modified = [key for key, _ in self.page.objects], 0, timestamp(0)
        if escaped(encode(joined := "".join(keys))) != joined:  # fast path: most pages need no escaping
            keys = [escaped(encode(key)) for key in keys]
        for key, (raw_key, status) in zip(keys, self.page.objects, strict=True):
            metadata = metadata_of(status)
            if status.mtime_ms // 1000 != time_s:
                time_s, modified = status.mtime_ms // 1000, timestamp(status.mtime_ms)
            described = _described(reader, raw_key, status, metadata) if reader else ""
            parts.append(
                f"<Contents><Key>{key}</Key><LastModified>{modified}</LastModified>"
                f"<ETag>{etag_of(status, metadata)}</ETag><Size>{metadata.size}</Size>"
                f"<StorageClass>STANDARD</StorageClass>{common}{described}</Contents>"
            )
        return "".join(parts) + _common_prefixes(self.page.prefixes, encode)


def _described(context: Context, key: str, status: FileStatus, metadata: Metadata) -> str:
    """Return the elements of MinIO's `metadata=true`, with what HeadObject and GetObjectTagging show to the caller.

    Those need no particular right of an access key, and the second is never anonymous.
    """
    bucket = context.request.bucket
    if context.is_anonymous and not context.public.may_read(bucket, key):
        return ""
    version_id = stamp_of(status).version_id if "versions" in context.request.query else ""
    if context.denials.is_denied("GetObject", bucket, key, version_id):
        return ""
    headers = {  # clients look up user metadata by MinIO's spelling, such as X-Amz-Meta-Colour
        "-".join(map(str.capitalize, name.split("-"))) if name.startswith(USER_PREFIX) else name: value
        for name, value in stored_headers(key, metadata).items()
        if name != "expires" and _ELEMENT_NAME.fullmatch(name)
    }
    texts = {name: value.encode("latin-1").decode(errors="replace") for name, value in headers.items()}
    hides_tags = context.is_anonymous or context.denials.is_denied("GetObjectTagging", bucket, key, version_id)
    tags = () if hides_tags else tags_of(status)
    return element("UserMetadata", fields(**texts)) + fields(UserTags=urlencode(tags, quote_via=quote) or None)


def _list(context: Context, after: str) -> _Listing:
    (prefix, delimiter, limit), encode = _selection(context.request), key_encoder(context.request)
    page = context.bucket.list_keys(prefix, after=after, delimiter=delimiter, limit=limit, hidden=UPLOADS)
    return _Listing(page, encode)


def _parse_token(token: str) -> str:
    try:
        return base64.b64decode(token, b"-_", validate=True).decode()
    except ValueError:
        raise S3Error("InvalidArgument", "The continuation token is invalid.") from None
