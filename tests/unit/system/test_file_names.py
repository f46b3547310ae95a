"""Which names Windows refuses, and which names a file system may confuse."""

import sys
import unicodedata

import pytest

from dfs.paths import decode_name
from dfs.system import file_names
from dfs.system.file_names import folded, is_short_name, may_collide, name_problem

NOT_ON_WINDOWS = ["C:x", "a:stream", "..\\x", "\\x", "dot.", "space ", "...", "a\nb", *'*?"<>|', decode_name(b"\xff")]
NOT_ON_WINDOWS += ["CON", "nul.txt", "Nul .tar.gz", "com1", "LPT²", "conout$"]


@pytest.mark.parametrize("name", NOT_ON_WINDOWS)
def test_only_windows_refuses_its_reserved_names(name, monkeypatch):
    assert not name_problem(name)
    monkeypatch.setattr(file_names, "IS_WINDOWS", True)
    assert name_problem(name)


@pytest.mark.parametrize("name", ["console", "null.txt", "COM10", "x.nul", ".git", " a b", "é", "日本", "a~1"])
def test_windows_accepts_similar_names(name, monkeypatch):
    monkeypatch.setattr(file_names, "IS_WINDOWS", True)
    assert not name_problem(name)


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "a\0"])
def test_no_system_accepts_a_name_that_escapes(name):
    assert "escape" in name_problem(name)


def test_key_covers_every_case_mapping_and_normal_form():
    for text in map(chr, range(sys.maxunicode + 1)):
        forms = {text.lower(), text.upper(), text.title(), text.casefold(), unicodedata.normalize("NFD", text)}
        assert len(forms | {text}) == 1 or set(map(folded, forms)) == {folded(text)}, hex(ord(text))


def test_only_similar_names_may_collide():
    for pair in (("a", "A"), ("a", "a. "), ("a", "\u200ca"), ("Program Files", "PROGRA~1")):
        assert may_collide(pair)
    assert not may_collide(["e", "é", "a.txt", "a.txt~", "日", "本"])


def test_short_names_have_the_form_8_3():
    assert all(map(is_short_name, ["PROGRA~1", "a~1.txt", "PR3F2A~9.C", "PROG~5P2"]))
    assert not any(map(is_short_name, ["a~", "longername~1", "a~1.html", "a.b~1", "a~1.b.c"]))


LONG = "n" * 230


@pytest.mark.parametrize(
    ("path", "result"),
    [
        ("C:/short/../x", "C:/short/../x"),
        (f"C:/a/../b/{LONG}", rf"\\?\C:\b\{LONG}"),
        (rf"\\server\share\{LONG}", rf"\\?\UNC\server\share\{LONG}"),
        (r"\\?\C:\a/b", r"\\?\C:\a\b"),
        ("C:\\" + "🙂" * 120, "\\\\?\\C:\\" + "🙂" * 120),
    ],
    ids=["short", "drive", "unc", "prefixed", "surrogates"],
)
def test_only_long_windows_paths_get_the_extended_prefix(path, result, monkeypatch):
    assert file_names.extended(path) == path
    monkeypatch.setattr(file_names, "IS_WINDOWS", True)
    assert file_names.extended(path) == result


@pytest.mark.parametrize("path", [rf"C:\{LONG}", rf"\\server\share\{LONG}"], ids=["drive", "unc"])
def test_messages_omit_the_extended_prefix(path, monkeypatch):
    monkeypatch.setattr(file_names, "IS_WINDOWS", True)
    assert file_names.without_prefix(file_names.extended(path)) == path
