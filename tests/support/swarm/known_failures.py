"""The faults that the swarm test finds and that are not fixed yet. Remove an entry together with its fault."""

import re
from typing import NamedTuple

from tests.support.swarm.checks import Violation


class KnownFailure(NamedTuple):
    """`kind` must match all of an operation's interface, name and style, and `text` the start of the violation."""

    description: str
    kind: str
    text: str


KNOWN_FAILURES = ()


def known_as(violation: Violation) -> str:
    """Return the description of the known failure that a violation is, or an empty string."""
    kind = violation.operation.kind if violation.operation else ""
    for known in KNOWN_FAILURES:
        if re.fullmatch(known.kind, kind) and re.match(known.text, violation.text):
            return known.description
    return ""
