"""Detects the format of a file from its first bytes, and decodes text."""

import re
from typing import Final

import webencodings

_SIGNATURES: Final = {  # the first match applies
    "image/png": rb"\x89PNG\r\n\x1a\n",
    "image/jpeg": rb"\xff\xd8\xff",
    "image/gif": rb"GIF8[79]a",
    "image/webp": rb"RIFF.{4}WEBPVP8",
    "image/avif": rb".{4}ftypavi[fs]",
    "image/bmp": rb"BM.{4}\0{4}",
    "image/x-icon": rb"\0\0\x01\0[^\0]\0",
    "audio/mpeg": rb"ID3[\x02-\x04]\0|\xff[\xe2\xe3\xf2\xf3\xfa\xfb]",  # only layer 3; layer 1 is like a UTF-16 BOM
    "audio/aac": rb"\xff[\xf0\xf1\xf8\xf9]",
    "audio/mp4": rb".{4}ftypM4[AB] ",
    "audio/ogg": rb"OggS\0.{23}(\x01vorbis|OpusHead|\x7fFLAC)",
    "audio/flac": rb"fLaC[\0\x80]",
    "audio/wav": rb"RIFF.{4}WAVE",
    "video/mp4": rb"\0\0..ftyp(?!hei|hev|m[is]f1|crx)",  # also QuickTime; the excluded brands are photos
    "video/webm": rb"\x1a\x45\xdf\xa3",  # also Matroska
}
PDF_SIGNATURE: Final = b"%PDF-"
# The encodings that the user can choose, by their names in the WHATWG Encoding standard.
ENCODINGS: Final = (
    *("UTF-8", "UTF-16LE", "UTF-16BE", "Windows-1250", "Windows-1251", "Windows-1252"),
    *("KOI8-R", "EUC-JP", "GB18030", "Shift_JIS", "Big5", "EUC-KR"),
)
_NOT_TEXT: Final = re.compile("[\x00-\x06\x0e-\x19\x1c-\x1f]")  # the control characters that logs do not use
_CONTROLS_SHARE_MAX: Final = 0.02  # of the characters of a text


def media_type(name: str, head: bytes) -> str | None:
    """Return the type of an image, audio or video. The name counts only for formats without their own signature."""
    if name.lower().endswith(".svg") and b"<svg" in head:
        return "image/svg+xml"
    if name.lower().endswith(".m4a") and head[4:8] == b"ftyp":
        return "audio/mp4"
    return next((kind for kind, signature in _SIGNATURES.items() if re.match(signature, head, re.DOTALL)), None)


def decode(data: bytes, encoding: str, *, is_complete: bool) -> tuple[str, str]:
    """Return the text and its encoding, which is `encoding` unless the data has a byte-order mark.

    Invalid bytes become U+FFFD, but a character that the size limit cut is left out.
    """
    decoder = webencodings.IncrementalDecoder(encoding)
    text = decoder.decode(data, is_complete)
    return text, next(name for name in ENCODINGS if webencodings.lookup(name) is decoder.encoding)


def is_binary(text: str) -> bool:
    return len(_NOT_TEXT.findall(text)) > _CONTROLS_SHARE_MAX * len(text)
