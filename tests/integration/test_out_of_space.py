"""Each interface tells full chunk servers from unavailable ones."""

import contextlib
import errno
from pathlib import Path
from unittest.mock import patch

import pytest

from dfs import errors
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.mount.fuse.error_numbers import error_number
from dfs.mount.remote import full_cluster
from dfs.net import messages as m
from dfs.net.parts import DiskReport
from dfs.runtime.clock import Deadline
from dfs.s3.protocol import errors as s3_errors
from dfs.testing.cluster import wait_until
from dfs.web import errors as web_errors
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("states", "number", "status"),
    [
        ("full full full", errno.ENOSPC, 507),
        ("ok full dead", errno.ENOSPC, 507),
        ("ok dead dead", errno.EIO, 503),
        ("full dead dead", errno.EIO, 503),
        ("ok failed failed", errno.EIO, 503),
    ],
)
def test_no_space_is_reported_only_if_freeing_space_would_help(
    tmp_path: Path, states: str, number: int, status: int
) -> None:
    with MemoryCluster(tmp_path) as cluster:
        with cluster.client() as client:
            client.touch("/log")
            client.put(bytes(3072), "/other-team")
            client.delete("/other-team")
            client._ask(m.KeepOpen(), m.Done)  # as a mount does
            client.put(bytes(2048), "/gone")
            client.delete("/gone", skip_trash=True)
            client.versioning.set(client.make_directory("/kept").path, m.VersioningState.ENABLED)
            client.put(bytes(1024), "/kept/other-team")
            client.put(b"", "/kept/other-team", overwrite=True)
            key = client.keys.create("team", "/", "read,write")
        for server, state in zip(cluster.chunk_servers, states.split(), strict=True):
            seen = cluster.masters[0].view.get(server.store.server_id)
            assert seen is not None
            if state == "dead":
                seen.last_seen_s -= 100 * cluster.config.dead_after_s
            elif state != "ok":
                seen.free, seen.disks = 0, (DiskReport("memory", 1 << 30, 0, 0, state),)
        refusals: dict[str, errors.DfsError] = {}

        def is_refused(name: str) -> bool:
            with (
                cluster.client(timeout_s=0.3) as admin,
                admin.as_key(key) as user,
                pytest.raises(errors.DfsError) as raised,
            ):
                user.put(bytes(100_000), "/f") if name == "put" else admin.append_record("/log", b"x")
            refusals[name] = raised.value
            return "can accept a chunk" in str(raised.value)  # the timeout can expire before the first reply

        wait_until(lambda: is_refused("put"), 60, "the masters refuse a put")
        wait_until(lambda: is_refused("record"), 60, "the masters refuse a record")
    refusal = refusals["put"]
    assert type(refusal) is errors.NotEnoughServers
    assert error_number(refusal) == number
    advice = "The trash holds 3.0 KiB, which an administrator can free with `dfs trash empty`"
    for error in (*refusals.values(), s3_errors.from_dfs(refusal), web_errors.from_dfs(refusal)):
        assert (advice in str(error)) == (number == errno.ENOSPC)
        assert ("Another 2.0 KiB of deleted files" in str(error)) == (number == errno.ENOSPC)
        assert ("3.0 KiB with replicas, which `dfs versions rm" in str(error)) == (number == errno.ENOSPC)
        assert "other-team" not in str(error)
    assert s3_errors.from_dfs(refusal).status == web_errors.from_dfs(refusal).status == status
    assert error_number(refusals["record"]) == (errno.ENOSPC if number == errno.ENOSPC else errno.ETIMEDOUT)


def test_a_write_is_not_repeated_once_the_leader_says_that_no_space_will_be_freed(tmp_path: Path) -> None:
    refusal = errors.NotEnoughServers("full", servers_full="yes", space=errors.SPACE_EXHAUSTED)
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        client.touch("/log")
        with patch.object(ChunkLocator, "allocate", side_effect=refusal) as allocate:
            with pytest.raises(errors.NotEnoughServers):
                client.put(bytes(100_000), "/f")
            assert allocate.call_count == 1
            with pytest.raises(errors.DeadlineExceeded) as raised:
                client.append_record("/log", b"x")
            assert (errors.is_out_of_space(raised.value), allocate.call_count) == (True, 2)


@pytest.mark.parametrize(("space", "succeeds"), [(errors.SPACE_FREEING, True), (errors.SPACE_EXHAUSTED, False)])
def test_a_mount_waits_beyond_its_timeout_only_for_space_that_is_being_freed(monkeypatch, space, succeeds) -> None:
    monkeypatch.setattr(full_cluster, "CONFIRM_S", 0)
    refusals = [errors.NotEnoughServers("full", servers_full="yes", space=space)] * 3

    def ask(_message, _reply, deadline, *, is_patient):
        if refusals:
            raise refusals.pop()
        return deadline.remaining_s() > 0

    with contextlib.nullcontext() if succeeds else pytest.raises(errors.NotEnoughServers):
        assert full_cluster.FullCluster().wrap_ask(ask)(m.Allocate(1), m.AllocateReply, Deadline.after(0))
