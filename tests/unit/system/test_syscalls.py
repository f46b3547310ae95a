"""The calls that dfs supplies itself do what the kernel documents."""

import errno
import os
import socket
from pathlib import Path

import pytest

from dfs.system import syscalls


def test_read_reaches_an_offset_beyond_four_gibibytes() -> None:
    with os.fdopen(syscalls.memfd_create("test"), "rb") as file:
        os.pwrite(file.fileno(), b"data", 2**33)
        buffer = bytearray(b"........")
        assert syscalls.read_with_flags(file.fileno(), memoryview(buffer)[2:], 2**33, 0) == 4
    assert buffer == b"..data.."


def test_read_with_no_wait_fails_instead_of_waiting() -> None:
    near, far = socket.socketpair()
    with near, far, pytest.raises(BlockingIOError):
        syscalls.read_with_flags(near.fileno(), memoryview(bytearray(1)), -1, syscalls.RWF_NOWAIT)


def test_failed_read_does_not_keep_the_buffer_exported() -> None:
    buffer = bytearray(1)
    with memoryview(buffer) as view, pytest.raises(OSError, match="Bad file descriptor") as raised:
        syscalls.read_with_flags(-1, view, 0, 0)
    buffer.clear()
    assert raised.value.errno == errno.EBADF


def test_unnamed_file_has_no_link(tmp_path: Path) -> None:
    with os.fdopen(os.open(tmp_path, syscalls.unnamed_file_flags()), "wb") as file:
        assert os.fstat(file.fileno()).st_nlink == 0
