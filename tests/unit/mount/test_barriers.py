"""A daemon that cannot tell path resolution from kernel stacks says so once."""

import io
from unittest.mock import Mock

import pytest

from dfs.mount.fuse import barriers

STACK, SYMBOLS = b"[<0>] link_path_walk.part.0+0x2c/0x3b0\n", b"ffffffff8140 t link_path_walk.part.0\n"


@pytest.mark.parametrize(
    ("stack", "symbols", "reason"),
    [
        (STACK, SYMBOLS, None),
        (PermissionError("denied"), SYMBOLS, "CAP_SYS_ADMIN in the initial user namespace"),
        (b"[<0>] walk+0x2c/0x3b0\n", b"ffffffff8140 t walk\n", "no function link_path_walk"),
    ],
)
def test_unusable_kernel_stacks_are_logged_once(monkeypatch, request, stack, symbols, reason):
    file = Mock(read_bytes=Mock(side_effect=[stack] * 9), open=lambda _: io.BytesIO(symbols))
    monkeypatch.setattr(barriers, "Path", lambda _: file)
    monkeypatch.setattr(barriers, "log", log := Mock())
    barriers._report_unusable_stacks.cache_clear()
    request.addfinalizer(barriers._report_unusable_stacks.cache_clear)
    assert [barriers._is_resolving_path(thread) for thread in (7, 8)] == [reason is None] * 2
    assert [reason in call.kwargs["reason"] for call in log.info.call_args_list] == ([True] if reason else [])
