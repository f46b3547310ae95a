"""The policy of a POST form, which the holder of an access key has signed, and the check of a form against it.

The user of a form controls every field, so a field that no condition covers is refused.
"""

import base64
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from dfs.client.object_metadata import digests
from dfs.s3.protocol import checksums
from dfs.s3.protocol.documents import unique_members
from dfs.s3.protocol.errors import S3Error

CONDITIONS_MAX: Final = 256
_OPERATORS: Final = ("eq", "starts-with")
_RANGE: Final = "content-length-range"
_UNCONDITIONAL: Final = frozenset(  # a signature cannot cover itself, and a checksum can only make an upload fail
    {
        *("policy", "x-amz-signature", "signature", "awsaccesskeyid"),
        *(checksums.HEADER + name for name in ("algorithm", *digests.ALGORITHMS)),
    }
)
_ESCAPE: Final = re.compile(rb"\\.")
_S3_ESCAPES: Final = {rb"\$": b"$", rb"\v": rb"\u000b"}  # that S3 adds to JSON
_TIME: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,18}(Z|[+-][0-9]{2}:[0-9]{2})")
_SIZE: Final = re.compile(r"([0-9]{1,19})(\.0)?")


@dataclass(frozen=True, slots=True)
class Condition:
    """`name` is that of a field, in lower case."""

    operator: str
    name: str
    value: str

    def is_met_by(self, given: str) -> bool:
        if self.operator == "eq":
            return given == self.value
        # Of a list of content types, browsers use the last.
        parts = re.split(r", *", given) if self.name == "content-type" else [given]
        return all(part.startswith(self.value) for part in parts)


@dataclass(frozen=True, slots=True)
class PostPolicy:
    expires_s: float
    conditions: tuple[Condition, ...]
    size_ranges: tuple[tuple[int, int], ...]  # both ends are included

    def check(self, fields: Mapping[str, str], bucket: str, now_s: float) -> None:
        """Raise `S3Error` unless the policy allows these fields for `bucket`. A missing field counts as empty."""
        if now_s > self.expires_s:
            raise _denied("Policy expired")
        if fields.get("bucket", bucket) != bucket:
            raise _denied("The field 'bucket' differs from the bucket in the URL")
        fields = {**fields, "bucket": bucket}
        for condition in self.conditions:
            if not condition.is_met_by(fields.get(condition.name, "")):
                shown = json.dumps([condition.operator, f"${condition.name}"[:100], condition.value[:200]])
                raise _denied(f"Policy Condition failed: {shown}")
        if extra := fields.keys() - _UNCONDITIONAL - {condition.name for condition in self.conditions}:
            raise _denied(f"Extra input fields: {', '.join(sorted(extra))[:200]}. Each field needs a condition")

    def limited(self, file: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the pieces of a file. Raise `S3Error` as soon as it is too large, or at its end if it is too small."""
        size = 0
        size_min = max((low for low, _ in self.size_ranges), default=0)
        size_max = min((high for _, high in self.size_ranges), default=None)
        for piece in file:
            size += len(piece)
            if size_max is not None and size > size_max:
                raise S3Error("EntityTooLarge", f"The file exceeds the policy's maximum of {size_max} bytes.")
            yield piece
        if size < size_min:
            raise S3Error("EntityTooSmall", f"The file has {size} bytes, and the policy's minimum is {size_min}.")


def parse_post_policy(encoded: str) -> PostPolicy:
    """Parse the field `policy`; raise `S3Error`."""
    try:
        content = base64.b64decode("".join(encoded.split()), validate=True)
        content = _ESCAPE.sub(lambda found: _S3_ESCAPES.get(found[0], found[0]), content)
        # Numbers stay text, because they are compared with fields.
        document = json.loads(content, object_pairs_hook=unique_members, parse_int=str, parse_float=str)
    except (ValueError, RecursionError) as error:
        raise _invalid(f"it is not valid JSON in base64 ({error})") from None
    if not isinstance(document, dict) or document.keys() != {"expiration", "conditions"}:
        raise _invalid("it must be an object with exactly the members 'expiration' and 'conditions'")
    if not isinstance(document["conditions"], list):
        raise _invalid("'conditions' must be a list")
    triples = [triple for entry in document["conditions"] for triple in _triples(entry)]
    if len(triples) > CONDITIONS_MAX:
        raise _invalid(f"it has more than {CONDITIONS_MAX} conditions")
    return PostPolicy(
        _seconds(document["expiration"]),
        tuple(_condition(*triple) for triple in triples if triple[0] != _RANGE),
        tuple(_size_range(low, high) for operator, low, high in triples if operator == _RANGE),
    )


def _triples(entry: object) -> list[tuple[str, str, str]]:
    """Return an entry of `conditions` as (operator in lower case, operand, operand). An object is short for `eq`."""
    match entry:
        case [str(operator), str(first), str(second)]:
            return [(operator.lower(), first, second)]
        case dict() if entry and all(isinstance(value, str) for value in entry.values()):
            return [("eq", f"${name}", value) for name, value in entry.items()]
    raise _invalid('a condition must be {"FIELD": "VALUE"} or a list of an operator and two strings or numbers')


def _condition(operator: str, name: str, value: str) -> Condition:
    if operator not in _OPERATORS:
        raise _invalid(f"the operator {operator[:40]!r} is not eq, starts-with or {_RANGE}")
    if not name.startswith("$"):
        raise _invalid(f"the field name {name[:100]!r} must begin with $")
    if name.lower() in ("$file", f"${_RANGE}"):  # it would seem to limit the file
        raise _invalid(f"{name[1:]} cannot be compared; limit the size with [{_RANGE!r}, MIN, MAX]")
    return Condition(operator, name[1:].lower(), value)


def _size_range(low: str, high: str) -> tuple[int, int]:
    first, last = _SIZE.fullmatch(low), _SIZE.fullmatch(high)
    if not (first and last) or int(first[1]) > int(last[1]):
        raise _invalid(f"{_RANGE} needs two non-negative integers, the smaller one first")
    return int(first[1]), int(last[1])


def _seconds(expiration: object) -> float:
    if isinstance(expiration, str) and _TIME.fullmatch(expiration):
        with suppress(ValueError):
            return datetime.fromisoformat(expiration).timestamp()
    raise _invalid("'expiration' must be a time such as 2030-01-31T12:00:00Z")


def _invalid(reason: str) -> S3Error:
    return S3Error("InvalidPolicyDocument", f"The policy of the form is invalid: {reason}.")


def _denied(reason: str) -> S3Error:
    return S3Error("AccessDenied", f"Invalid according to Policy: {reason}.")  # upload widgets match S3's wording
