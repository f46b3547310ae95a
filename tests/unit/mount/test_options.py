"""Options of a mount, as people and /etc/fstab write them, and the error numbers that programs get."""

from __future__ import annotations

import errno

import pytest

from dfs import errors
from dfs.mount.error_numbers import error_number
from dfs.mount.options import MountOptions, parse_options


def test_options_are_taken_from_the_list() -> None:
    found = parse_options("ro,timeout=5s,memory=64MiB,config=/etc/dfs/cluster.ini", MountOptions())
    assert found == MountOptions(is_read_only=True, timeout_s=5, memory_size=64 << 20, config="/etc/dfs/cluster.ini")


def test_words_for_others_are_passed_over() -> None:
    assert parse_options("defaults,_netdev,nofail,x-systemd.automount,rw", MountOptions()) == MountOptions()


def test_what_the_user_option_of_fstab_implies_is_taken() -> None:
    implied = "noexec,nosuid,nodev,user"  # as mount(8) passes it on
    assert parse_options(implied, MountOptions()) == MountOptions(has_programs=False)
    assert parse_options(f"{implied},exec", MountOptions()) == MountOptions()


@pytest.mark.parametrize("text", ["colour=red", "ro=yes", "timeout", "timeout=soon", "timeout=0.1s", "memory=1KiB"])
def test_what_is_wrong_is_refused(text: str) -> None:
    with pytest.raises(errors.ConfigError):
        parse_options(text, MountOptions())


@pytest.mark.parametrize(
    ("error", "number"),
    [
        (errors.NotFound("x"), errno.ENOENT),
        (errors.QuotaExceeded("x"), errno.EDQUOT),
        (errors.NotEnoughServers("x"), errno.ENOSPC),
        (errors.NoQuorum("x"), errno.ETIMEDOUT),
        (errors.Conflict("x"), errno.ESTALE),
        (errors.ReadOnly("x"), errno.EROFS),
        (errors.StorageCorrupt("x"), errno.EIO),
        (OSError(errno.EXDEV, "x"), errno.EXDEV),
        (UnicodeEncodeError("utf-8", "\udcff", 0, 1, "a name that is no text"), errno.EILSEQ),
        (ValueError("a bug"), errno.EIO),
    ],
)
def test_errors_have_the_numbers_that_programs_know(error: Exception, number: int) -> None:
    assert error_number(error) == number
