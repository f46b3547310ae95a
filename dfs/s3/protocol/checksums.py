"""The x-amz-checksum-* headers and the checksum elements of requests and responses."""

from collections.abc import Mapping
from functools import cache
from typing import Final

from dfs.client.object_metadata.digests import ALGORITHMS, encoded, new_digest
from dfs.client.object_metadata.record import Metadata
from dfs.s3.protocol.errors import S3Error, not_implemented

HEADER: Final = "x-amz-checksum-"


def checked_algorithm(name: str) -> str:
    if name.lower() not in ALGORITHMS:
        raise not_implemented(f"the checksum algorithm {name[:40]!r}")
    return name.lower()


def declared_checksum(headers: Mapping[str, str]) -> tuple[str, str]:
    """Return the algorithm and the value of the checksum in a request's headers, or two empty strings."""
    found = [(name, headers[HEADER + name]) for name in ALGORITHMS if HEADER + name in headers]
    if len(found) > 1:
        raise S3Error("InvalidRequest", "A request must not have more than one x-amz-checksum-* header.")
    return found[0] if found else ("", "")


@cache
def empty_body_headers() -> frozenset[tuple[str, str]]:
    """Return the name and value of each checksum header for a body of no bytes."""
    return frozenset((HEADER + name, encoded(new_digest(name).digest())) for name in ALGORITHMS)


def checksum_type(metadata: Metadata) -> str:
    return "COMPOSITE" if metadata.is_composite else "FULL_OBJECT"


def response_headers(metadata: Metadata) -> dict[str, str]:
    if metadata.algorithm not in ALGORITHMS:
        return {}
    return {HEADER + metadata.algorithm: metadata.checksum_text(), "x-amz-checksum-type": checksum_type(metadata)}


def response_fields(metadata: Metadata) -> dict[str, str]:
    """Return the checksum as the XML elements of a response."""
    if metadata.algorithm not in ALGORITHMS:
        return {}
    return {f"Checksum{metadata.algorithm.upper()}": metadata.checksum_text()}
