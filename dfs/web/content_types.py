"""Detects the format or the text encoding of a file from its first bytes."""

import codecs
import re
from typing import Final

_IMAGES: Final = {
    "image/png": rb"\x89PNG\r\n\x1a\n",
    "image/jpeg": rb"\xff\xd8\xff",
    "image/gif": rb"GIF8[79]a",
    "image/webp": rb"RIFF.{4}WEBPVP8",
    "image/avif": rb".{4}ftypavi[fs]",
    "image/bmp": rb"BM.{4}\0{4}",
    "image/x-icon": rb"\0\0\x01\0[^\0]\0",
}
_AUDIO: Final = {
    "audio/mpeg": rb"ID3[\x02-\x04]\0|\xff[\xe2\xe3\xf2\xf3\xfa\xfb]",  # only layer 3; layer 1 is like a UTF-16 BOM
    "audio/aac": rb"\xff[\xf0\xf1\xf8\xf9]",
    "audio/mp4": rb".{4}ftypM4[AB] ",
    "audio/ogg": rb"OggS\0.{23}(\x01vorbis|OpusHead|\x7fFLAC)",
    "audio/flac": rb"fLaC[\0\x80]",
    "audio/wav": rb"RIFF.{4}WAVE",
}
PDF_SIGNATURE: Final = b"%PDF-"
# The Python codec of each encoding that the user can choose. Browsers use the same supersets for the East Asian ones.
ENCODINGS: Final = {
    **{name: name for name in ("UTF-8", "UTF-16LE", "UTF-16BE", "UTF-32LE", "UTF-32BE")},
    **{name: name for name in ("Windows-1250", "Windows-1251", "Windows-1252", "KOI8-R", "EUC-JP", "GB18030")},
    "Shift_JIS": "cp932",
    "Big5": "big5hkscs",
    "EUC-KR": "cp949",
}
_WIDE: Final = ("UTF-32LE", "UTF-32BE", "UTF-16LE", "UTF-16BE")  # the BOM of UTF-32LE starts with that of UTF-16LE
_BOM: Final = "\ufeff"
_NOT_TEXT: Final = re.compile("[\x00-\x06\x0e-\x19\x1c-\x1f]")  # the control characters that logs do not use
_CONTROLS_SHARE_MAX: Final = 0.02  # of the characters of a text


def image_type(name: str, head: bytes) -> str | None:
    """Return the media type of an image. SVG has no signature, so its name counts too."""
    if name.lower().endswith(".svg") and b"<svg" in head:
        return "image/svg+xml"
    return _by_signature(_IMAGES, head)


def audio_type(name: str, head: bytes) -> str | None:
    """Return the media type of audio. An MP4 file can have the signature of a video, so its name counts too."""
    if name.lower().endswith(".m4a") and head[4:8] == b"ftyp":
        return "audio/mp4"
    return _by_signature(_AUDIO, head)


def _by_signature(signatures: dict[str, bytes], head: bytes) -> str | None:
    return next((kind for kind, signature in signatures.items() if re.match(signature, head, re.DOTALL)), None)


def decode(data: bytes, encoding: str, *, is_complete: bool) -> str:
    """Decode without the BOM. Invalid bytes become U+FFFD, but a character that the size limit cut is left out."""
    return codecs.getincrementaldecoder(ENCODINGS[encoding])("replace").decode(data, is_complete).removeprefix(_BOM)


def text_encoding(data: bytes, *, is_complete: bool) -> str | None:
    """Return the most likely encoding, or None for binary data."""
    for encoding in ("UTF-8", *_WIDE):
        if data.startswith(_BOM.encode(encoding)):
            return encoding
    encoding = _utf16_by_zeros(data) or _utf8_or_legacy(decode(data, "UTF-8", is_complete=is_complete))
    text = decode(data, encoding, is_complete=is_complete)
    return None if len(_NOT_TEXT.findall(text)) > _CONTROLS_SHARE_MAX * len(text) else encoding


def _utf16_by_zeros(data: bytes) -> str | None:
    """Recognize UTF-16 without a BOM if it is mostly in the Latin alphabet, where every second byte is zero."""
    for encoding, high_bytes in (("UTF-16LE", data[1::2]), ("UTF-16BE", data[::2])):
        if len(data) % 2 == 0 and 2 * high_bytes.count(0) > len(high_bytes):
            return encoding
    return None


def _utf8_or_legacy(as_utf8: str) -> str:
    """A few damaged characters do not change the encoding of a file."""
    invalid = as_utf8.count("\ufffd")
    valid = len(as_utf8) - len(as_utf8.encode("ascii", "ignore")) - invalid
    return "UTF-8" if valid >= invalid else "Windows-1252"
