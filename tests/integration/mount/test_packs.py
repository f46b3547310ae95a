"""A daemon of format 3 commits closed files with `CommitFiles`. Its successor finishes such a call exactly once."""

import contextlib

import pytest

from dfs import errors
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.calls import COMMIT
from dfs.mount.legacy.packs import Pack
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, PackedFile
from tests.support.in_process.keys import EXTENTS, content
from tests.support.mount.daemon import begin

pytestmark = pytest.mark.long


def start_pack(server, *, arrives):
    """Commit the open file as a daemon of format 3 does, up to the point at which it waits for the reply."""
    (opened,) = server.filesystem._contents.values()
    commit, calls, send = opened._commit, server.handover.calls, server.client.tap.send
    pack = Pack(server.client.committer.replay, calls, server.handover.records.next_sequence() | COMMIT)
    commit._freeze()
    commit._member = pack.join(0)
    commit._journal.save_state()

    def without_reply(message, deadline):
        if arrives:
            send(message, deadline)
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    server.client.tap.send = without_reply
    file = PackedFile(opened.node.path, EXTENTS, version=opened.status.version, attributes=NewAttributes())
    with contextlib.suppress(errors.DeadlineExceeded), calls.recording(pack.key, is_retained=True):
        server.client.core.change(lambda call: m.CommitFiles(call, content()[0], (file,), 3, True), m.CommitFilesReply)


@pytest.mark.guarantee("Requests are applied exactly once")
@pytest.mark.parametrize("arrives", [False, True])
def test_an_inherited_pack_is_applied_once(cluster, other, arrives):
    first = begin(cluster)
    _, handle = first.create("f")
    first.write(handle, b"data")
    start_pack(first, arrives=arrives)
    if arrives:  # a second commit would undo this write
        other.write_at("/f", 0, b"D")
    second = first.successor()
    second.ask(k.Release(handle))
    assert other.read_file("/f")[1] == (b"Data" if arrives else b"data")
    assert not second.handover.calls.keys
    second.end()


def test_the_masters_limit_the_files_of_one_command(other):
    files = tuple(PackedFile(f"/{number}", ()) for number in range(m.COMMIT_FILES_MAX + 1))
    with pytest.raises(errors.LimitExceeded):
        other._change(lambda call: m.CommitFiles(call, (), files, 1), m.CommitFilesReply)
    assert not other.exists("/0")
