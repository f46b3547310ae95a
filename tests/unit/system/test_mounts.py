"""The parser of the mount table, and the arguments of mount(2)."""

import ctypes
import errno
import os
from pathlib import Path
from unittest import mock

import pytest

from dfs.system import mounts
from dfs.system.mounts import MountInfo, call_mount, parse_mountinfo, read_mounts, unescaped


@pytest.mark.parametrize("optional", [b"", b" shared:1", b" shared:1 master:2"])
def test_fields_are_found_after_any_number_of_optional_ones(optional: bytes) -> None:
    line = b"36 35 98:0 /a /b rw,noatime%s - ext4 /dev/sda rw,barrier=0\n" % optional
    expected = MountInfo("36", "35", "98:0", "/a", "/b", "rw,noatime", "ext4", "/dev/sda", "rw,barrier=0")
    assert parse_mountinfo(line * 2) == [expected] * 2


@pytest.mark.parametrize(
    ("field", "name"),
    [
        (rb"/a\040-\040b\011\012", b"/a - b\t\n"),
        (rb"/a\134040", rb"/a\040"),
        (b"/\xff", b"/\xff"),
        (b"/a\r\x0b\x1c\xe2\x80\xa8b", b"/a\r\x0b\x1c\xe2\x80\xa8b"),  # the kernel does not escape these separators
    ],
)
def test_any_name_is_decoded(field: bytes, name: bytes) -> None:
    (found,) = parse_mountinfo(b"2 1 0:9 %s %s rw - fuse.dfs %s rw\n" % (field, field, field))
    assert [*map(os.fsencode, (found.root, found.point, found.source))] == [name] * 3


def test_source_may_be_empty() -> None:
    (found,) = parse_mountinfo(b"2 1 0:9 / /a rw - tmpfs  rw\n")
    assert (found.kind, found.source, found.super_options) == ("tmpfs", "", "rw")


def test_escapes_of_fstab_may_form_one_character() -> None:
    assert unescaped(r"/caf\303\251\777") == os.fsdecode(b"/caf\xc3\xa9\\777")


def test_system_without_a_table_has_no_mounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "MOUNT_TABLE", tmp_path / "missing")
    assert read_mounts() == []


@pytest.mark.parametrize(("result", "number"), [(0, 0), (-1, errno.EPERM)])
def test_mount_passes_null_for_absent_arguments_and_returns_the_error(result: int, number: int) -> None:
    with mock.patch.object(ctypes, "CDLL") as library, mock.patch.object(ctypes, "get_errno", return_value=errno.EPERM):
        library().mount.return_value = result
        assert call_mount(None, Path("/a"), "tmpfs", 32) == number
    source, target, kind, flags, data = library().mount.call_args.args
    assert (source, target, kind, flags.value, data) == (None, b"/a", b"tmpfs", 32, None)
