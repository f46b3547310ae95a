"""Fuzz targets for the parsers of tags and lifecycle rules. They report bad input with `S3Error`.

Limits: a Tagging document has 128 KiB and 10 tags (50 for a bucket) of 128 + 256 characters. A lifecycle configuration
has 512 KiB and 1,000 rules, and is nested six levels deep.
"""

from contextlib import suppress

from dfs.client.object_metadata import stored_tags
from dfs.net.parts import FileStatus, Kind
from dfs.s3.protocol import lifecycle, tags
from dfs.s3.protocol.errors import S3Error
from tests.support.fuzz.file_targets import Target

_TAG = "<Tag><Key>k</Key><Value>v 1</Value></Tag>"
_RULES = (
    (
        "<Rule><ID>a&amp;b</ID><Status>Enabled</Status><Prefix>a/</Prefix><Expiration><Days>7</Days></Expiration>"
        "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1</DaysAfterInitiation></AbortIncompleteMultipartUpload></Rule>"
    ),
    (
        f"<Rule><Status>Enabled</Status><Filter><And><Prefix>a</Prefix>{_TAG}<ObjectSizeLessThan>99</ObjectSizeLessThan>"
        "</And></Filter><Expiration><Date>2030-01-31T00:00:00.000Z</Date></Expiration></Rule>"
    ),
)


def _check_tags(found: stored_tags.Tags) -> None:
    assert len(dict(found)) == len(found) <= stored_tags.OBJECT_TAGS_MAX
    assert all(
        0 < len(key) <= stored_tags.KEY_LENGTH_MAX and len(value) <= stored_tags.VALUE_LENGTH_MAX
        for key, value in found
    )
    assert stored_tags.decode_tags(stored_tags.encode_tags(found)) == found
    assert tags.parse_tagging(f"<Tagging><TagSet>{tags.tag_elements(found)}</TagSet></Tagging>".encode()) == found


def s3_tags(data: bytes) -> None:
    """Parse the input as a document, as a header, and as a stored attribute."""
    tags.tag_elements(stored_tags.decode_tags(data)).encode()
    found: stored_tags.Tags = ()
    with suppress(S3Error):
        found = tags.parse_tagging(data)
    with suppress(S3Error):
        found = found or tags.tags_to_store({"x-amz-tagging": data.decode("latin-1")})
    _check_tags(found)


def s3_lifecycle(data: bytes) -> None:
    """The stored form must mean the same as the request, and no rule may expire an object within a day."""
    try:
        stored = lifecycle.normalized(data)
    except S3Error:
        return
    assert lifecycle.normalized(stored) == stored
    rules, now_ms = lifecycle.enabled_rules(stored), 1_900_000_000_000
    assert [rule.prefix for rule in rules] == [rule.prefix for rule in lifecycle.enabled_rules(data)]
    xattrs = stored_tags.tag_xattrs((("k", "v 1"),))
    status = FileStatus("/b/a/k", Kind.FILE, 10, 10, 0, 2, 2, 1, 1, ctime_us=now_ms * 1000, xattrs=xattrs)
    expiry = lifecycle.expiry_of(rules, "a/k", status)
    assert expiry is None or expiry[0] > now_ms + lifecycle.DAY_MS


LIFECYCLE_TARGETS: dict[str, Target] = {
    "s3_tags": Target(
        s3_tags,
        (
            f"<Tagging><TagSet>{_TAG}</TagSet></Tagging>".encode(),
            b"a=b+c&%C3%A4",
            stored_tags.encode_tags((("k", "v"),)),
        ),
    ),
    "s3_lifecycle": Target(
        s3_lifecycle, tuple(f"<LifecycleConfiguration>{rule}</LifecycleConfiguration>".encode() for rule in _RULES)
    ),
}
