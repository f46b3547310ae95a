"""Reading and writing of the documents in requests and responses."""

import re
import time
from collections.abc import Iterable
from functools import lru_cache
from typing import Final
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

from dfs.http.messages import Response
from dfs.s3.protocol.errors import S3Error

DOCUMENT_SIZE_MAX: Final = 4 * 1024 * 1024  # bytes of a request; 10,000 parts with checksums take 2 MiB
ELEMENTS_MAX: Final = 100_000
PROLOG: Final = '<?xml version="1.0" encoding="UTF-8"?>\n'
_NAMESPACE: Final = ' xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'
_SPECIAL: Final = re.compile("[&<>\x00-\x08\x0b-\x1f\ufffe\uffff]")
_ENTITIES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;"}


def parse_document(content: bytes, root: str) -> Element:
    """Parse a document with the root element `root`, dropping namespace prefixes. A DTD is refused."""
    builder, parser, count = TreeBuilder(), expat.ParserCreate(), 0

    def start(name: str, _attributes: object) -> None:
        nonlocal count
        if (count := count + 1) > ELEMENTS_MAX:
            raise malformed(f"it has more than {ELEMENTS_MAX} elements")
        builder.start(name.rpartition(":")[2], {})

    def refuse_doctype(*_: object) -> None:
        raise malformed("it has a document type declaration")

    parser.StartElementHandler, parser.StartDoctypeDeclHandler = start, refuse_doctype
    parser.EndElementHandler, parser.CharacterDataHandler = (
        lambda name: builder.end(name.rpartition(":")[2]),
        builder.data,
    )
    try:
        parser.Parse(content, True)
    except (expat.ExpatError, LookupError, ValueError) as error:  # the last two: an unsupported encoding
        raise malformed(str(error)) from None
    document = builder.close()
    if document.tag != root:
        raise malformed(f"the root element must be {root}")
    return document


def parse_fields(content: bytes, root: str, *names: str) -> list[str]:
    """Return the texts of the elements with these paths, or "" for an absent one. Any other element is refused."""
    found, pending = dict[str, str](), [("", parse_document(content, root))]
    while pending:
        above, parent = pending.pop()
        for child in parent:
            path = above + child.tag
            if path in found or not any(f"{name}/".startswith(f"{path}/") for name in names):
                raise malformed(f"the element {child.tag[:40]} is unknown or repeated")
            found[path] = (child.text or "").strip()
            pending.append((f"{path}/", child))
    return [found.get(name, "") for name in names]


def unique_members(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """An `object_pairs_hook` for JSON policies, in which a repeated name could hide a restriction."""
    if len(members := dict(pairs)) < len(pairs):
        raise ValueError("an object has two members with the same name")
    return members


def malformed(reason: str) -> S3Error:
    return S3Error("MalformedXML", f"The XML document is invalid: {reason}.")


def escaped(text: str) -> str:
    """Escape character data. Like S3, use character references even for the controls that XML 1.0 forbids."""
    return _SPECIAL.sub(lambda found: _ENTITIES.get(found[0]) or f"&#x{ord(found[0]):x};", text)


def fields(**values: str | int | None) -> str:
    """Return one element for each value that is not None."""
    texts = ((name, str(value).lower() if isinstance(value, int) else value) for name, value in values.items())
    return "".join([f"<{name}>{escaped(text)}</{name}>" for name, text in texts if text is not None])


def element(name: str, children: str | Iterable[str]) -> str:
    """Wrap markup in an element."""
    return f"<{name}>{children if isinstance(children, str) else ''.join(children)}</{name}>"


def document(root: str, *children: str, headers: dict[str, str] | None = None) -> Response:
    content = f"{PROLOG}<{root}{_NAMESPACE}>{''.join(children)}</{root}>"
    return Response(200, {"Content-Type": "application/xml", **(headers or {})}, content.encode())


def error_document(error: S3Error, request_id: str) -> Response:
    content = PROLOG + element("Error", fields(Code=error.code, Message=error.message, RequestId=request_id))
    return Response(
        error.status, {"Content-Type": "application/xml", **error.headers}, content.encode(errors="replace")
    )


def timestamp(time_ms: int) -> str:
    """Format a time in whole seconds, so that a listing agrees with the Last-Modified header."""
    return _timestamp(time_ms // 1000)


def exact_timestamp(time_ms: int) -> str:
    return f"{timestamp(time_ms).removesuffix('000Z')}{time_ms % 1000:03}Z"


@lru_cache(maxsize=4096)
def _timestamp(time_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(time_s))
