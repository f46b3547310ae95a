"""The body of a POST form (multipart/form-data): its fields, and then its file as a stream.

The credentials are among the fields, so `read_form` runs before authentication. It parses at most `FIELDS_SIZE_MAX`
bytes, which the HTTP server has received before the request gets a thread. Only this module uses python-multipart.
"""

import logging
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

from python_multipart.exceptions import FormParserError
from python_multipart.multipart import MultipartParser, parse_options_header

from dfs.http.body import FORM_TYPE
from dfs.http.messages import Request, require_thread
from dfs.s3.protocol.errors import S3Error

FIELDS_SIZE_MAX: Final = 64 * 1024  # bytes of a form other than the content of its file; S3 allows 20 KB
FIELDS_MAX: Final = 256
FILE: Final = "file"
IGNORED_PREFIX: Final = "x-ignore-"
FILENAME_VARIABLE: Final = b"${filename}"
_IDENTITY_ENCODINGS: Final = (b"binary", b"8bit", b"7bit")

logging.getLogger("python_multipart").setLevel(logging.ERROR)  # it warns of each error that it also raises


@dataclass(frozen=True, slots=True)
class Form:
    """The fields that precede the file. Their names are in lower case, and `${filename}` in their values is replaced.

    `file` yields the content. It ends only after the whole request body, and raises `S3Error` if that is invalid.
    """

    fields: dict[str, str]
    file: Iterator[bytes]


def read_form(http: Request) -> Form:
    """Read a form up to the start of its file; raise `S3Error`.

    The bytes are put back into the request, so the call can be repeated after `ShareFull`, until `file` is used.
    """
    require_thread()
    parser, rest, head = _Parser(http.headers.get("content-type", "")), http.body, bytearray()
    while len(head) < FIELDS_SIZE_MAX and (piece := next(rest, None)) is not None:
        head += piece
    http.body = chain([bytes(head)], rest)
    parser.feed(bytes(head[:FIELDS_SIZE_MAX]))
    if parser.filename is None:
        if parser.is_complete:
            raise _not_one_file()
        raise _too_large() if len(head) >= FIELDS_SIZE_MAX else _truncated()
    return Form(_decoded(parser.fields, parser.filename), parser.file(chain([bytes(head[FIELDS_SIZE_MAX:])], rest)))


def _decoded(fields: dict[str, bytearray], filename: bytes) -> dict[str, str]:
    if sum(len(value) + value.count(FILENAME_VARIABLE) * len(filename) for value in fields.values()) > FIELDS_SIZE_MAX:
        raise _too_large()
    decoded = {}
    for name, value in fields.items():
        try:
            decoded[name] = value.replace(FILENAME_VARIABLE, filename).decode()
        except UnicodeDecodeError:
            raise S3Error(
                "InvalidArgument",
                f'The form field {name[:100]!r} is not UTF-8; set accept-charset="UTF-8" on the form.',
            ) from None
    return decoded


class _Parser:
    """Collects the fields before the file, and passes on the file. As in S3, fields after the file are ignored."""

    def __init__(self, content_type: str) -> None:
        self.fields: dict[str, bytearray] = {}
        self.filename: bytes | None = None  # set when the file begins
        self.is_complete = False
        self._headers: list[tuple[bytearray, bytearray]] = []  # of the current part
        self._value = bytearray()  # of the current part, unless that is the file
        self._is_in_file = False
        self._content: list[bytes] = []  # of the file, parsed but not yet passed on
        self._other_size = self._part_count = 0
        if not content_type.lower().startswith(FORM_TYPE):
            raise S3Error("PreconditionFailed", f'A POST to a bucket must be a form with enctype="{FORM_TYPE}".')
        boundary = parse_options_header(content_type)[1].get(b"boundary")
        if not boundary:
            raise _malformed("its Content-Type header has no boundary. With FormData, let the browser set the header")
        try:
            self._parser = MultipartParser(
                boundary,
                {
                    "on_header_begin": lambda: self._headers.append((bytearray(), bytearray())),
                    "on_header_field": lambda data, start, end: self._headers[-1][0].extend(data[start:end]),
                    "on_header_value": lambda data, start, end: self._headers[-1][1].extend(data[start:end]),
                    "on_headers_finished": self._begin_part,
                    "on_part_data": self._add_data,
                    "on_part_end": self._end_part,
                    "on_end": self._end_form,
                },
            )
        except FormParserError as error:
            raise _malformed(str(error)) from None

    def feed(self, piece: bytes) -> None:
        self._other_size += len(piece)
        try:
            self._parser.write(piece)
        except FormParserError as error:
            raise _malformed(str(error)) from None

    def file(self, rest: Iterable[bytes]) -> Iterator[bytes]:
        for piece in rest:
            self.feed(piece)
            if not self._is_in_file and self._other_size > FIELDS_SIZE_MAX:
                raise _too_large()
            content, self._content = self._content, []
            yield from content
        if not self.is_complete:
            raise _truncated()

    def _begin_part(self) -> None:
        self._part_count += 1
        if self._part_count > FIELDS_MAX:
            raise _malformed(f"it has more than {FIELDS_MAX} fields")
        headers = {bytes(name.lower()): bytes(value.strip()) for name, value in self._headers}
        self._headers, self._value = [], bytearray()
        options = parse_options_header(headers.get(b"content-disposition"))[1]
        if b"name" not in options:
            raise _malformed("a part has no Content-Disposition header with a name")
        if headers.get(b"content-transfer-encoding", b"binary").lower() not in _IDENTITY_ENCODINGS:
            raise _malformed("a part has a Content-Transfer-Encoding; send its bytes unencoded")
        name = options[b"name"].lower().decode("latin-1")
        if name == FILE and self.filename is not None:
            raise _not_one_file()
        if name in self.fields and self.filename is None:
            raise S3Error("InvalidArgument", f"The form has more than one field named {name[:100]!r}.")
        if name == FILE:
            self.filename, self._is_in_file = re.split(rb"[/\\]", options.get(b"filename", b""))[-1], True
        elif self.filename is None and not name.startswith(IGNORED_PREFIX):
            self.fields[name] = self._value

    def _add_data(self, data: bytes, start: int, end: int) -> None:
        if self._is_in_file:
            self._content.append(data[start:end])
            self._other_size -= len(self._content[-1])
        else:
            self._value += data[start:end]

    def _end_part(self) -> None:
        self._is_in_file = False

    def _end_form(self) -> None:
        self.is_complete = True


def _malformed(reason: str) -> S3Error:
    return S3Error("MalformedPOSTRequest", f"The body is not valid multipart/form-data: {reason}.")


def _not_one_file() -> S3Error:
    return S3Error("IncorrectNumberOfFilesInPostRequest", f"A form needs exactly one field named {FILE!r}.")


def _truncated() -> S3Error:
    return _malformed("it ends before its closing boundary")


def _too_large() -> S3Error:
    return S3Error(
        "MaxPostPreDataLengthExceededError",
        f"Apart from the content of the field {FILE!r}, a form must not exceed {FIELDS_SIZE_MAX} bytes.",
    )
