"""What a write meets on a full cluster: garbage that is being freed, its key's trash, or a refusal."""

from unittest.mock import patch

import pytest

from dfs import errors, paths
from dfs.master.files import reclamation, trash_selection
from dfs.net import messages as m
from tests.support.in_process.masters import MIB
from tests.support.sim.cluster.network import FromKey
from tests.support.sim.cluster.scenarios import convert, simulated, wait_for_leader

pytestmark = pytest.mark.long

LABELS = ("lost", "overwritten", "rejected", "superseded", "uncertain-3")  # of the copies that a mount saves
LONG_GRACE = {"garbage_grace_s": 600.0}


async def fill_trash(cluster, key_id, names):
    """Store and delete a file of one chunk for each name. An empty `key_id` deletes with the cluster secret."""
    for name in names:
        await cluster.put(f"/{name}", [MIB])
        await (cluster.clients.delete_as(key_id, f"/{name}") if key_id else cluster.change(m.Delete, f"/{name}"))


async def fill_disks(cluster):
    await cluster.ask(m.TakeBackup())  # which pins the chunks of the trash
    for server in cluster.servers:
        server.capacity = server.used + MIB // 2
    await cluster.step(3)


def trash_of(cluster):
    return [entry.path[1:] for _, entry in cluster.parts.trash.items()]


async def refusal_of(cluster, key_id):
    """Return the error of a write, and how long it took."""
    began_s = cluster.now
    with pytest.raises(errors.NotEnoughServers) as raised:
        await cluster.clients.wait_for_room(key_id)
    return raised.value, cluster.now - began_s


@simulated("abc", **LONG_GRACE)
async def test_oldest_trash_of_the_writing_key_gives_way(cluster):
    app, other = [await cluster.clients.create_key(name, "/") for name in ("app", "other")]
    await fill_trash(cluster, b"", ["admin"])
    await fill_trash(cluster, other, ["other"])
    await fill_trash(cluster, app, "012345")
    await fill_disks(cluster)
    await cluster.clients.wait_for_room(app)
    assert trash_of(cluster) == ["admin", "other", *"2345"]

    cluster.elect()
    await wait_for_leader(cluster)
    (expired,) = (await cluster.ask(m.GetClusterStatus())).expired_trash
    assert (expired.key_name, expired.entry_count, expired.size) == ("app", 2, 2 * MIB)


@simulated("abc", **LONG_GRACE)
async def test_what_was_deleted_for_a_key_gives_way_after_its_own_trash(cluster):
    app, other = [await cluster.clients.create_key(name, "/") for name in ("app", "other")]
    for name in ("older", "newer"):
        await cluster.put(f"/{name}", [MIB] * 3)
        await cluster.clients.delete_for("app", f"/{name}")
    await fill_trash(cluster, app, "0")
    await fill_disks(cluster)
    error, _ = await refusal_of(cluster, other)
    assert error.details[errors.SPACE] == errors.SPACE_EXHAUSTED
    for left in (["older", "newer"], ["newer"]):
        await cluster.clients.wait_for_room(app)
        assert trash_of(cluster) == left
        await cluster.step(20)
        await fill_disks(cluster)
    (expired,) = (await cluster.ask(m.GetClusterStatus())).expired_trash
    assert (expired.key_name, expired.entry_count, expired.size) == ("app", 2, 4 * MIB)


@simulated("abc", **LONG_GRACE)
async def test_write_without_own_trash_is_refused_at_once(cluster):
    app = await cluster.clients.create_key("app", "/")
    await fill_trash(cluster, b"", ["admin"])
    await fill_trash(cluster, app, saved := [paths.saved_path("/file", label, 7, 1)[1:] for label in LABELS])
    await fill_disks(cluster)
    error, waited_s = await refusal_of(cluster, app)
    assert (error.details[errors.SPACE], waited_s < 3) == (errors.SPACE_EXHAUSTED, True)
    assert trash_of(cluster) == ["admin", *saved]
    assert not (await cluster.ask(m.GetClusterStatus())).expired_trash


@simulated("abc", **LONG_GRACE)
async def test_trash_stays_if_garbage_makes_room(cluster):
    app = await cluster.clients.create_key("app", "/")
    await fill_trash(cluster, app, "01")
    await cluster.put("/large", [MIB, MIB])
    await fill_disks(cluster)
    await cluster.change(m.Delete, "/large", skip_trash=True)
    await cluster.clients.wait_for_room(app)
    assert trash_of(cluster) == ["0", "1"]


@simulated("abc", **LONG_GRACE)
async def test_entries_that_a_copy_keeps_stay(cluster):
    app = await cluster.clients.create_key("app", "/")
    for name in "0123":
        await cluster.put(f"/{name}", [MIB])
        await cluster.change(m.Copy, f"/{name}", f"/copy{name}")
        await cluster.clients.delete_as(app, f"/{name}")
    await fill_trash(cluster, app, "456")
    await fill_disks(cluster)
    await cluster.clients.wait_for_room(app)
    assert trash_of(cluster) == [*"01236"]


@simulated("abc", **LONG_GRACE)
async def test_one_step_suffices_while_the_lease_of_a_mount_delays_it(cluster):
    app = await cluster.clients.create_key("app", "/")
    await fill_trash(cluster, app, "012345")
    await fill_disks(cluster)
    await cluster.ask(m.KeepOpen())
    error, _ = await refusal_of(cluster, app)
    assert error.details[errors.SPACE] == errors.SPACE_FREEING
    await cluster.clients.wait_for_room(app, errors.SPACE_WAIT_S - 30)
    assert trash_of(cluster) == [*"2345"]


@simulated("abc", replicas_min=2, **{**LONG_GRACE, "dead_after_s": 60.0})
async def test_trash_stays_while_a_server_with_room_restarts(cluster):
    app = await cluster.clients.create_key("app", "/")
    await fill_trash(cluster, app, "01")
    full, restarting, _ = cluster.servers
    full.capacity = full.used + MIB // 2
    restarting.stop()
    await cluster.step(5)
    error, _ = await refusal_of(cluster, app)
    assert (errors.SPACE in error.details, trash_of(cluster)) == (False, ["0", "1"])


@simulated("abc", **LONG_GRACE)
async def test_trash_that_is_too_small_to_make_room_stays(cluster):
    app = await cluster.clients.create_key("app", "/")
    await cluster.put("/small", [1000])
    await cluster.clients.delete_as(app, "/small")
    await fill_disks(cluster)
    error, _ = await refusal_of(cluster, app)
    assert (error.details[errors.SPACE], trash_of(cluster)) == (errors.SPACE_EXHAUSTED, ["small"])


@simulated("abc", disk_reserve=20 * MIB, **LONG_GRACE)
async def test_one_step_reveals_disks_that_are_far_below_their_reserve(cluster):
    app = await cluster.clients.create_key("app", "/")
    await fill_trash(cluster, app, "012345")
    for server in cluster.servers:
        server.capacity = 0
    await cluster.step(3)
    error, _ = await refusal_of(cluster, app)
    assert (error.details[errors.SPACE], trash_of(cluster)) == (errors.SPACE_EXHAUSTED, [*"2345"])


@simulated("abc", **LONG_GRACE)
async def test_entries_that_a_snapshot_keeps_stay(cluster):
    app = await cluster.clients.create_key("app", "/")
    await cluster.put("/kept", [MIB])
    await cluster.put("/tree/kept", [MIB])
    await cluster.change(m.CreateSnapshot, "/", "daily")
    await cluster.clients.delete_as(app, "/tree")
    await cluster.clients.delete_as(app, "/kept")
    await fill_trash(cluster, app, "012")
    await fill_disks(cluster)
    await cluster.clients.wait_for_room(app)
    assert trash_of(cluster) == ["tree", "kept", "2"]


@simulated("abc", **LONG_GRACE)
async def test_file_that_can_never_fit_is_refused_before_its_upload(cluster):
    app = await cluster.clients.create_key("app", "/")
    await fill_trash(cluster, app, "0123")
    await fill_disks(cluster)
    await cluster.ask(FromKey(app, m.CheckPut("/fits", 0, 4 * MIB)))
    await cluster.ask(FromKey(app, m.CheckPut("/fits", 0, 6 * MIB, replication=1)))
    with pytest.raises(errors.NotEnoughServers) as raised:
        await cluster.ask(FromKey(app, m.CheckPut("/huge", 0, 6 * MIB)))
    assert (raised.value.details[errors.SPACE], trash_of(cluster)) == (errors.SPACE_EXHAUSTED, [*"0123"])


@simulated("abc", **LONG_GRACE)
async def test_entries_that_share_a_chunk_expire_together(cluster):
    app = await cluster.clients.create_key("app", "/")
    await cluster.change(m.CreateSnapshot, "/", "empty")
    for name in "012":
        await cluster.put(f"/{name}", [MIB])
        await cluster.change(m.Copy, f"/{name}", f"/copy{name}")
    for name in (*"012", "copy0", "copy1", "copy2"):
        await cluster.clients.delete_as(app, f"/{name}")
    await fill_disks(cluster)
    with patch.object(reclamation, "STEP_MAX", 1):
        await cluster.clients.wait_for_room(app)
    assert trash_of(cluster) == ["2", "copy2"]


@simulated("abc", **LONG_GRACE)
async def test_entries_count_with_the_size_of_their_chunks(cluster):
    app = await cluster.clients.create_key("app", "/")
    await cluster.put("/tree/file", [MIB])
    await cluster.change(m.Copy, "/tree/file", "/copy")
    await cluster.put("/sparse", [100_000])
    await cluster.change(m.Truncate, "/sparse", 10 * MIB)
    for name in ("tree", "sparse"):
        await cluster.clients.delete_as(app, f"/{name}")
    await fill_disks(cluster)
    error, _ = await refusal_of(cluster, app)
    assert (error.details[errors.SPACE], trash_of(cluster)) == (errors.SPACE_EXHAUSTED, ["tree", "sparse"])


@simulated("abcdef")
async def test_coded_files_give_way_as_a_whole_group(cluster):
    app = await cluster.clients.create_key("app", "/")
    await convert(cluster)
    await cluster.clients.delete_as(app, "/cold/0")
    await fill_disks(cluster)
    await refusal_of(cluster, app)
    assert trash_of(cluster) == ["cold/0"]
    await cluster.clients.delete_as(app, "/cold/1")
    await cluster.clients.wait_for_room(app)
    assert trash_of(cluster) == []


@simulated("abc", **LONG_GRACE)
async def test_files_that_a_snapshot_shares_do_not_use_up_the_scan(cluster):
    app = await cluster.clients.create_key("app", "/")
    for name in "012345":
        await cluster.put(f"/tree/{name}", [MIB])
    await cluster.change(m.CreateSnapshot, "/", "daily")
    await cluster.put("/tree/later", [1000])
    await cluster.clients.delete_as(app, "/tree")
    await fill_disks(cluster)
    with patch.object(trash_selection, "SCANNED_MAX", 5):
        await refusal_of(cluster, app)
    assert trash_of(cluster) == ["tree"]


@simulated("abc", **LONG_GRACE)
async def test_write_waits_for_expunged_files_that_only_the_lease_of_a_mount_keeps(cluster):
    await fill_trash(cluster, b"", "01")
    await fill_disks(cluster)
    await refusal_of(cluster, b"")
    await cluster.step(2 * errors.SPACE_WAIT_S)
    await cluster.ask(m.KeepOpen())
    await cluster.change(m.EmptyTrash)
    error, _ = await refusal_of(cluster, b"")
    assert error.details[errors.SPACE] == errors.SPACE_FREEING
    await cluster.clients.wait_for_room(b"", errors.SPACE_WAIT_S - 30)


@simulated("abc", **LONG_GRACE)
async def test_write_does_not_wait_for_deleted_files_that_are_open_or_too_small(cluster):
    await cluster.put("/open", [MIB, MIB])
    await cluster.put("/small", [1000])
    inode = (await cluster.ask(m.Stat("/open"))).status.inode
    await fill_disks(cluster)
    await cluster.ask(m.KeepOpen())
    for path in "/open", "/small":
        await cluster.change(m.Delete, path, skip_trash=True)
    await cluster.ask(m.KeepOpen((inode,), bytes(16)))
    error, _ = await refusal_of(cluster, b"")
    assert errors.SPACE not in error.details
