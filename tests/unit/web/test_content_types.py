"""Tests of the detection of image, audio and video formats, and of text encodings."""

import random

import pytest

from dfs.web.content_types import ENCODINGS, decode, is_binary, media_type

TEXT = "Größe: 5 €\r\n\tnaïve \x1b[31mlog\x1b[0m\n"
UNICODE = ("UTF-8", "UTF-16LE", "UTF-16BE")


def read(data, is_complete=True):
    text, encoding = decode(data, "UTF-8", is_complete=is_complete)
    return None if is_binary(text) else (encoding, text)


@pytest.mark.parametrize("encoding", UNICODE)
def test_bom_selects_the_encoding_and_is_not_shown(encoding):
    assert read("\ufeff日本語".encode(encoding)) == (encoding, "日本語")


@pytest.mark.parametrize("encoding", [*UNICODE, "Windows-1252"])
def test_text_without_a_bom_is_read_in_the_chosen_encoding(encoding):
    assert decode(TEXT.encode(encoding), encoding, is_complete=True) == (TEXT, encoding)


def test_text_without_a_bom_is_shown_as_utf8():
    assert read(TEXT.encode()) == ("UTF-8", TEXT)
    assert read("Größe".encode("cp1252")) == ("UTF-8", "Gr\ufffd\ufffde")


@pytest.mark.parametrize("encoding", UNICODE)
def test_character_cut_by_the_size_limit_is_left_out(encoding):
    data = "\ufeffa😀".encode(encoding)[:-1]
    assert read(data, is_complete=False) == (encoding, "a")
    assert read(data)[1].startswith("a\ufffd")


def test_one_damaged_byte_does_not_garble_utf8():
    assert read("Größe ".encode() + b"\xff") == ("UTF-8", "Größe \ufffd")


def test_empty_file_is_text():
    assert read(b"") == ("UTF-8", "")


def test_binary_data_is_not_text():
    numbers = b"".join(number.to_bytes(4, "little") for number in range(500))
    for data in (bytes(100), b"\0", random.Random(0).randbytes(4096), numbers, b"\x7fELF\2\1\1" + bytes(9)):
        assert read(data) is None


def test_every_offered_encoding_decodes_any_bytes():
    assert tuple(decode(bytes(range(256)), encoding, is_complete=True)[1] for encoding in ENCODINGS) == ENCODINGS


@pytest.mark.parametrize(
    ("name", "head", "expected"),
    [
        ("no extension", b"\x89PNG\r\n\x1a\n", "image/png"),
        ("a.png", b"\xff\xd8\xff\xe0", "image/jpeg"),
        ("a", b"GIF89a", "image/gif"),
        ("a", b"RIFF\n\0\0\0WEBPVP8L", "image/webp"),
        ("a", b"\0\0\0\x1cftypavif", "image/avif"),
        ("a", b"BM\x36\1\0\0\0\0\0\0", "image/bmp"),
        ("a", b"\0\0\1\0\1\0", "image/x-icon"),
        ("A.SVG", b"<?xml version='1.0'?><svg/>", "image/svg+xml"),
        ("a.html", b"<svg/>", None),
        ("a.png", b"<html>", None),
        ("a.webp", b"RIFF\0\0\0\0AVI LIST", None),
        ("cars.txt", b"BMW and others", None),
    ],
)
def test_image_type_follows_the_content(name, head, expected):
    assert media_type(name, head) == expected


@pytest.mark.parametrize(
    ("name", "head", "expected"),
    [
        ("a", b"ID3\x04\0\0", "audio/mpeg"),
        ("a", b"\xff\xfb\x90\0", "audio/mpeg"),
        ("a", b"\xff\xf1\x50\x80", "audio/aac"),
        ("a", b"fLaC\0\0\0\x22", "audio/flac"),
        ("a", b"RIFF\n\0\0\0WAVEfmt ", "audio/wav"),
        ("a", b"OggS\0" + bytes(23) + b"OpusHead", "audio/ogg"),
        ("a", b"\0\0\0\x20ftypM4A ", "audio/mp4"),
        ("a.M4A", b"\0\0\0\x20ftypisom", "audio/mp4"),
        ("a.mp4", b"\0\0\0\x20ftypisom", "video/mp4"),
        ("a", b"\0\0\0\x14ftypqt  ", "video/mp4"),
        ("a", b"\x1a\x45\xdf\xa3\x9f", "video/webm"),
        ("a.mp4", b"\0\0\0\x18ftypheic", None),
        ("a.mp4", b"The ftyp box comes first", None),
        ("a.ogv", b"OggS\0" + bytes(23) + b"\x80theora", None),
        ("a.mp3", "\ufefftext".encode("utf-16-le"), None),
        ("a.mp3", b"ID3 is a format of tags", None),
        ("a.m4a", b"<html><script>", None),
    ],
)
def test_audio_and_video_are_detected_by_their_content(name, head, expected):
    assert media_type(name, head) == expected
