"""Previews of text, images, audio, video and PDF.

Text is sent inside JSON, and media as an attachment that only <img>, <audio> or <video> presents. The page reads a PDF
as a download; static/pdf.js has the reason.
"""

from contextlib import ExitStack
from typing import Final

from dfs.client import DfsFile
from dfs.documents import Json, file_json
from dfs.http.messages import Response
from dfs.rules.formatting import size_text
from dfs.web import content_types
from dfs.web.calls import Call, Routes
from dfs.web.downloads import send_file
from dfs.web.errors import WebError, bad_request

TEXT_SIZE_MAX: Final = 256 * 1024  # bytes of a file that are shown; browsers lay out more text slowly
IMAGE_SIZE_MAX: Final = 32 * 1024 * 1024  # bytes; a browser keeps the whole image in memory
PDF_SIZE_MAX: Final = 256 * 1024 * 1024  # bytes; the page downloads the whole document before it is shown
_SVG_PARTS: Final = "style-src 'unsafe-inline'; img-src data:"  # what an SVG image needs, without scripts


def describe(call: Call) -> Json:
    """Return a file's `kind` (image, audio, video, pdf, text or binary) and first text. An `encoding` forces text."""
    if (encoding := call.query.get("encoding")) and encoding not in content_types.ENCODINGS:
        raise bad_request(f"the parameter `encoding` must be one of {', '.join(content_types.ENCODINGS)}")
    with call.client.open(call.path) as file:
        head = file.read_at(0, TEXT_SIZE_MAX)
        is_complete = len(head) == file.size
        common = {"self": file_json(file.status, call.path), "encodings": [*content_types.ENCODINGS]}
    if not encoding and (media_type := content_types.media_type(call.name, head)):
        _check_image_size(file, media_type)
        return common | {"kind": media_type.partition("/")[0]}
    if not encoding and head.startswith(content_types.PDF_SIGNATURE):
        _check_size(file, "a PDF", PDF_SIZE_MAX)
        return common | {"kind": "pdf"}
    text, used_encoding = content_types.decode(head, encoding or "UTF-8", is_complete=is_complete)
    if not encoding and content_types.is_binary(text):
        return common | {"kind": "binary"}
    return common | {"kind": "text", "encoding": used_encoding, "text": text, "shown_size": len(head)}


def send_media(call: Call) -> Response:
    """Send an image, audio or video with its type. Their elements run no script, and the URL itself downloads."""
    with ExitStack() as stack:
        file = stack.enter_context(call.client.open(call.path))
        if (media_type := content_types.media_type(call.name, file.read_at(0, TEXT_SIZE_MAX))) is None:
            raise WebError(415, "not_media", "the file is not an image, audio or video in a supported format")
        _check_image_size(file, media_type)
        stack.pop_all()
    response = send_file(call.request, call.session, file, call.name)
    if policy := response.headers.get("Content-Security-Policy"):  # an error has no content
        response.headers |= {"Content-Type": media_type, "Content-Security-Policy": f"{policy}; {_SVG_PARTS}"}
    return response


def _check_image_size(file: DfsFile, media_type: str) -> None:
    if media_type.startswith("image/"):  # players request ranges, so audio and video have no limit
        _check_size(file, "an image", IMAGE_SIZE_MAX)


def _check_size(file: DfsFile, what: str, size_max: int) -> None:
    if file.size > size_max:
        raise WebError(413, "too_large", f"{what} above {size_text(size_max)} has no preview; download it")


ROUTES: Final[Routes] = {("GET", "/api/preview"): describe, ("GET", "/api/media"): send_media}
