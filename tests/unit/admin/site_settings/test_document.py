"""The settings file as people edit and save it."""

import re
import subprocess
import sys
import textwrap

import pytest

from dfs.admin.site_settings import document
from dfs.admin.site_settings.document import decode, encode
from dfs.errors import InvalidArgument

EXAMPLE = textwrap.dedent(re.search(r"^    \{\n.*^    \}\n", document.__doc__, re.DOTALL | re.MULTILINE)[0])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_encodings_and_line_endings_give_the_same_settings(encoding, newline):
    text = EXAMPLE.replace("research", "Büro")
    settings = decode(text.replace("\n", newline).encode(encoding), "f")
    assert settings.directories["/projects"].tags == {"team": "Büro"}
    assert settings.keys["intern"].expires_ms == 1_896_048_000_000
    assert decode(encode(settings), "f") == settings == decode(text.encode(), "f")


@pytest.mark.parametrize(
    ("old", "new"),
    [("read,list,append,write", "Write, read,list"), ("every-5m", "every-005m"), ("T00:00:00Z", "T01:00:00+01:00")],
)
def test_other_spellings_of_a_value_are_equal(old, new):
    assert encode(decode(EXAMPLE.replace(old, new).encode(), "f")) == encode(decode(EXAMPLE.encode(), "f"))


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"expires"', '"expire"', "key 'intern': .*unknown field `expire`"),
        ('"quota"', '"qouta"', "directory '/projects': .*unknown field `qouta`"),
        ('"directories"', '"dirs"', "unknown field `dirs`"),
        (', "status": "revoked"', "", "missing required field `status`"),
        ('"status": "revoked"', '"status": "revoked", "status": "active"', "'status' appears twice"),
        ('"revoked"', '"REVOKED"', "unknown status 'REVOKED'; use active, expired, disabled or revoked$"),
        ('"revoked"', "[]", "Expected `str`.*status"),
        ("T00:00:00Z", "T00:00:00", "timezone"),
        ("2030-01-31T00:00:00Z", "9999-12-31T23:59:59-10:00", "key 'intern'"),
        ('"format": 2', '"format": 5, "new": 1', "format 5.*upgrade dfs"),
        ('"format": 2,', "", "not a settings file"),
        ('"intern"', '"../intern"', "invalid key name"),
        ('"rights": "read",', f'"rights": "read", "id": "{"a" * 32}",', "only a key that an S3 gateway"),
        ('"owner"', '"grants": {"/projects": {"rights": "list"}}, "owner"', "remove it from `grants`"),
        ('"owner"', '"grants": {"/a/": {"rights": "list"}}, "owner"', "write the path '/a/' as '/a'"),
        ('"read"', '"reed"', "unknown right 'reed'"),
        ('"/projects": {', '"projects/": {', "write the path 'projects/' as '/projects'"),
        ('"/projects": {', '"/\\u00007": {', "NUL"),
        ('"/projects": {', '"/\\ud800": {', "Unicode"),
        ('"/projects": {', '"/p/.snapshot/s": {', "in a snapshot"),
        ('"daily"', '"monthly"', "unknown period 'monthly'"),
        ('"daily"', '"every-1h"', "only one interval"),
        ('"daily": 7', '"daily": 0', ">= 1"),
        ("4+2", "40+2", "unsupported erasure code"),
        ("1099511627776", '"1T"', "Expected `int`.*bytes"),
        ("  }\n}", "", "not valid JSON.*line"),
        pytest.param('"format": 2', '"format": ' + "[" * 100_000, "recursion|Stack overflow", id="nesting"),
    ],
)
def test_a_mistake_is_refused_with_its_place(old, new, message):
    assert old in EXAMPLE
    with pytest.raises(InvalidArgument, match=f"^site.json: .*({message})"):
        decode(EXAMPLE.replace(old, new).encode(), "site.json")


def test_a_file_that_does_not_fit_in_memory_is_refused_with_its_name():
    program = """
import resource
from dfs.admin.site_settings.document import decode
data = b"[" + b"[]," * 4_000_000 + b"[]]"
limit = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize() + 64 * 2**20
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
decode(data, "site.json")
"""
    errors = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr
    assert "InvalidArgument: site.json: not enough memory" in errors
