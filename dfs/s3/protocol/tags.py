"""The tags of objects and buckets in requests and responses."""

from collections.abc import Iterable, Mapping
from typing import Final
from xml.etree.ElementTree import Element

from dfs.client.object_metadata.stored_tags import OBJECT_TAGS_MAX, Tags, sorted_tags
from dfs.errors import InvalidArgument
from dfs.s3.protocol.documents import element, fields, malformed, parse_document
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.request import decoded

BUCKET_TAGS_MAX: Final = 50
TAGGING_SIZE_MAX: Final = 128 * 1024  # bytes of a Tagging document


def parse_tagging(content: bytes, count_max: int = OBJECT_TAGS_MAX) -> Tags:
    """Return the tags in a Tagging document."""
    tagging = parse_document(content, "Tagging")
    if [child.tag for child in tagging] != ["TagSet"] or any(child.tag != "Tag" for child in tagging[0]):
        raise malformed("Tagging must have one TagSet, which has only Tag elements")
    return checked_tags(map(parse_tag, tagging[0]), count_max)


def parse_tag(tag: Element) -> tuple[str, str]:
    if sorted(child.tag for child in tag) not in (["Key"], ["Key", "Value"]) or any(len(child) for child in tag):
        raise malformed("a Tag must have one Key and one Value")
    return tag.findtext("Key", ""), tag.findtext("Value", "")


def tags_to_store(headers: Mapping[str, str]) -> Tags:
    """Return the tags in the x-amz-tagging header, which has the form of a query string."""
    if not (text := headers.get("x-amz-tagging")):
        return ()
    pairs = (pair.replace("+", " ").partition("=") for pair in text.split("&") if pair)
    try:
        found = [(decoded(key), decoded(value)) for key, _, value in pairs]
    except S3Error:
        raise S3Error("InvalidArgument", "x-amz-tagging must be percent-encoded UTF-8.") from None
    return checked_tags(found, OBJECT_TAGS_MAX)


def checked_tags(pairs: Iterable[tuple[str, str]], count_max: int) -> Tags:
    """Sort tags; raise `InvalidTag` unless they follow S3's rules."""
    try:
        return sorted_tags(pairs, count_max)
    except InvalidArgument as error:
        raise S3Error("InvalidTag", str(error)) from None


def tag_elements(tags: Tags) -> str:
    return "".join(element("Tag", fields(Key=key, Value=value)) for key, value in tags)
