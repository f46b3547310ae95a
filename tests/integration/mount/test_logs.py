"""Log files on a mount: processes append while others read, on the same mount and on others.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import os
from typing import Any

import pytest
from msgspec import structs

from dfs.mount.data.reader import Reader
from dfs.mount.fuse import protocol as k
from dfs.testing.cluster import wait_until
from tests.support.mount.machine import Machine
from tests.support.mount.requests import names

pytestmark = pytest.mark.long


def test_a_reader_sees_remote_appends_to_the_tail(here: Machine, there: Machine) -> None:
    node = here.put("followed", b"")
    with there.client.appender("/followed") as appender:
        appender.append(b"line\n").result()
        handle = here.open(node, os.O_RDONLY)
        for count in 2, 3, 4:
            appender.append(b"line\n").result()
            here.filesystem._nodes.track(0.0)  # the change feed is up, but does not report record appends
            size = int.from_bytes(here.ask(k.GetAttributes(0, 0), node)[24:32], "little")
            assert size == 5 * count
            assert here.ask(k.Read(handle, 0, 100)) == b"line\n" * count


def test_getattr_before_a_read_commits_pending_appends(here: Machine) -> None:
    node = here.put("polled", b"first ")
    reader, writer = here.open(node, os.O_RDONLY), here.open(node, os.O_WRONLY | os.O_APPEND)
    here.write(writer, b"line\n")
    here.ask(k.GetAttributes(k.GET_HANDLE, writer), node)
    assert here.client.lookup("/polled").size == 6, "GETATTR by the appender does not commit"
    here.ask(k.GetAttributes(k.GET_HANDLE, reader), node)
    assert here.client.lookup("/polled").size == 11


def test_the_size_of_a_growing_file_is_not_cached_from_a_listing(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    here.put("listed-log", b"")
    list_page = here.client.list_page

    def counted(path: str, after: str) -> Any:
        """List like the masters when they know the length of an open tail."""
        reply = list_page(path, after)
        entries = (structs.replace(one, size=5) if one.path == "listed-log" else one for one in reply.entries)
        return structs.replace(reply, entries=tuple(entries))

    monkeypatch.setattr(here.client, "list_page", counted)
    with there.client.appender("/listed-log") as appender:
        appender.append(b"line\n").result()
        here.filesystem._nodes.track(0.0)  # allows long cache times
        directory = int.from_bytes(here.ask(k.OpenDirectory(0))[:8], "little")
        assert dict(names(here.ask(k.ReadDirectory(directory, 0, 1 << 20, True))))["listed-log"] == 0
        appender.append(b"line\n").result()
        reported = here.ask(k.Lookup("listed-log"))
        assert int.from_bytes(reported[48:56], "little") == 10
        assert int.from_bytes(reported[16:24], "little") == 0, "the attribute timeout in seconds"


def test_a_log_reader_bypasses_the_page_cache(here: Machine, there: Machine) -> None:
    """The kernel would pad the last page with zeros if the size grew while it read that page."""

    def opened(node: int) -> tuple[int, bool]:
        answer = here.ask(k.Open(os.O_RDONLY), node)
        return int.from_bytes(answer[:8], "little"), bool(int.from_bytes(answer[8:12], "little") & k.OPEN_DIRECT_IO)

    assert not opened(here.put("no-log", b"text"))[1]
    written_here = here.put("written-here", b"text")
    here.open(written_here, os.O_WRONLY | os.O_APPEND)
    assert opened(written_here)[1]
    node = here.put("written-there", b"")
    handle, is_direct = opened(node)
    assert is_direct, "it may become a log"
    with there.client.appender("/written-there") as appender:
        for text in b"one ", b"one two ":
            appender.append(text[-4:]).result()
            wait_until(lambda text=text: here.ask(k.Read(handle, 0, 100)) == text, 30, "all data is read")
        assert opened(node)[1]


def test_small_reads_of_a_growing_log_return_all_data(here: Machine) -> None:
    node, text = here.put("bits", b""), b"".join(b"%07d\n" % number for number in range(100_000))
    writer, reader = here.open(node, os.O_WRONLY | os.O_APPEND), here.open(node, os.O_RDONLY)
    found = b""
    for start in range(0, len(text), 160_000):
        here.write(writer, text[start : start + 160_000])
        for _ in range(3):
            found += here.ask(k.Read(reader, len(found), 50_000))
    while more := here.ask(k.Read(reader, len(found), 50_000)):
        found += more
    assert found == text


@pytest.mark.parametrize("is_here", [False, True])
def test_a_read_includes_growth_that_a_concurrent_getattr_reported(
    here: Machine, there: Machine, monkeypatch: pytest.MonkeyPatch, *, is_here: bool
) -> None:
    name = f"longer-{is_here}"
    node = here.put(name, b"one ")
    handle, read = here.open(node, os.O_RDONLY), Reader.read

    def delayed(*arguments: Any, **named: Any) -> None:
        read(*arguments, **named)
        monkeypatch.setattr(Reader, "read", read)
        if is_here:
            here.write(here.open(node, os.O_WRONLY | os.O_APPEND), b"two ")
        else:
            there.client.append(b"two ", f"/{name}")
            here.filesystem._nodes.changed_remotely(here.filesystem._nodes[node].inode)
        assert int.from_bytes(here.ask(k.GetAttributes(0, 0), node)[24:32], "little") == 8

    monkeypatch.setattr(Reader, "read", delayed)
    assert here.ask(k.Read(handle, 0, 4096)) == b"one two "
