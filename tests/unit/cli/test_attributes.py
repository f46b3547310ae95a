"""Modes, owners and attribute values are parsed as the standard Linux tools parse them."""

import os
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.cli.files.permissions import changed_mode
from dfs.cli.files.xattrs import shown_value, typed_value
from dfs.client.calls.attributes import set_local
from dfs.net.parts import Kind, LocatedFile

MODES = (
    *("0", "644", "0755", "4755", "00755", "u+x", "go-w", "a=rX", "+x", "-w", "=r", "u=g", "g+u,o=", "o=rwx"),
    *("u+s", "g+s", "+t", "a-s", "ug=rws", "u+w-x", "g=", "=", "+X", "u=rwX,go=rX"),
)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["file", "directory"])
def test_mode_expressions_match_chmod(kind: str, tmp_path: Path) -> None:
    path = tmp_path / kind
    if kind == "file":
        path.touch()
    else:
        path.mkdir()
    umask = os.umask(0o022)
    os.umask(umask)
    for before in (0o644, 0o6751, 0o7077):
        for mode in MODES:
            path.chmod(before)
            expected = path.stat().st_mode
            subprocess.run(
                ["chmod", "--", mode, str(path)], check=True, stderr=subprocess.DEVNULL
            )  # chmod warns about the umask
            found = changed_mode(mode, expected, umask)
            assert oct(found) == oct(path.stat().st_mode & 0o7777), f"{mode} of {before:o}"


@given(st.binary(max_size=30))
def test_displayed_xattr_value_round_trips(value: bytes) -> None:
    assert typed_value(shown_value(value)) == value


def test_values_may_be_text_hex_or_base64() -> None:
    assert typed_value("plain") == typed_value('"plain"') == typed_value("0x706c61696e") == typed_value("0scGxhaW4=")


@pytest.mark.parametrize(("uid_change", "expected"), [(0, 0o6755), (1, 0o755)])
def test_setuid_is_preserved_only_with_its_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uid_change: int, expected: int
) -> None:
    path = tmp_path / "program"
    path.touch()
    facts = path.stat()
    monkeypatch.setattr("dfs.system.users.effective_user_id", lambda: 1000)  # an unprivileged user cannot chown
    uid = facts.st_uid + uid_change
    set_local(path, LocatedFile("", Kind.FILE, 0, 1, 1, 1, (), mode=0o106755, uid=uid, gid=facts.st_gid))
    assert oct(path.stat().st_mode & 0o7777) == oct(expected)
