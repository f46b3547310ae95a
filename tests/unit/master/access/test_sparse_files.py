"""The sparse files of one key do not affect other clients, even if nobody can delete them."""

import msgspec
import pytest

from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.levels import LEVEL_VERSIONS
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, SIZE_TOTAL_MAX, NewExtent, PackedFile
from dfs.rules.feature_level import LEVEL
from tests.support.in_process.keys import World
from tests.support.in_process.single_master import Master

HOLE = (NewExtent(HOLE_NUMBER, 0, SIZE_TOTAL_MAX),)
BYTE = (NewExtent(HOLE_NUMBER, 0, 1),)


def test_totals_beyond_64_bits_stop_no_write_restore_reply_or_checkpoint():
    with World() as world:
        admin, key, other = world.admin, world.key("sparse"), world.key("other")
        admin.do(m.SetVersioning, "/data", m.VersioningState.ENABLED)
        for number in range(40):
            key.do(m.CommitFile, f"/data/a/{number}", (), HOLE, 1, parents=True)
        other.put("/data/image")
        replies = [
            key.do(m.Copy, "/data/a", "/data/b", recursive=True),
            key.do(m.Rename, "/data/b", "/data/c"),
            admin.do(m.CreateSnapshot, "/data", "s"),
            key.do(m.Delete, "/data/a", recursive=True),
            admin.do(m.Undelete, "/data/a"),
            key.do(m.Delete, "/data/a", recursive=True),
            key.do(m.Delete, "/data/c", recursive=True, skip_trash=True),
            admin.do(m.RestoreSnapshot, "/data", "s"),
            other.do(m.Truncate, "/data/image", 1 << 44),
            admin.put("/elsewhere"),
            admin.do(m.SetReplication, "/data", 16, True),
            admin.do(m.SetQuota, "/data", 10_000, 0),
            admin.do(m.SetVersioning, "/data", keep_s=1),
        ]
        for user in admin, key:
            replies += [user.do(kind) for kind in (m.GetClusterStatus, m.ListTrash)]
            for kind in m.Stat, m.ListSnapshots, m.ListQuotas, m.ListVersioning:
                replies.append(user.do(kind, "/data"))
            replies += [user.do(kind, "/data", "", 100) for kind in (m.ListDirectory, m.ListTree)]
            replies.append(user.do(m.LocateMany, "/data", takes_inline=True))
        loaded = MasterState()
        loaded.load(import_pieces(list(export_lines(world.state.dump(), cluster="c", log_index=1))))
        assert list(loaded.canonical_dump()) == list(world.state.canonical_dump())
        assert msgspec.msgpack.encode([*replies, admin.do(m.EmptyTrash)])


@pytest.mark.parametrize(
    "command",
    [
        (m.Truncate, "/f", SIZE_TOTAL_MAX + 1),
        (m.WriteRange, "/f", SIZE_TOTAL_MAX, (), BYTE),
        (m.AppendExtents, "/f", (), BYTE),
        (m.CommitFile, "/f", (), HOLE + BYTE, 1, True),
        (m.CommitFile, "/new", (), HOLE, 2),
        (m.CommitTogether, (), (PackedFile("/f", HOLE + BYTE),), 1, True),
        (m.Concat, "/f", ("/g",)),
    ],
    ids=lambda it: it[0].__name__,
)
def test_each_file_has_a_size_limit(command):
    master = Master()
    for path in "/f", "/g":
        master.do(m.CommitFile, path, (), HOLE, 1)
    assert master.error(*command) == "limit_exceeded"


def test_a_composed_file_has_the_same_limit():
    master = Master()
    version = master.do(m.CommitFile, "/f", (), HOLE, 1).version
    whole = m.FileRange(path="/f", version=version, offset=0, length=SIZE_TOTAL_MAX)
    assert master.error(m.ComposeFile, "/g", 0, (whole, whole)) == "limit_exceeded"


def test_finishing_the_upgrade_makes_an_exhausted_cluster_writable():
    master = Master(LEVEL_VERSIONS)
    master.do(m.CommitFile, "/f", (), HOLE, 1)
    assert master.error(m.CommitFile, "/g", (), BYTE, 1) == "limit_exceeded"
    master.apply(RaiseLevel(LEVEL))
    master.put("/g")
