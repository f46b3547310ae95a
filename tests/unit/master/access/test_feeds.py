"""The watches of an access key are confined to the feed of its directory."""

from dfs.net import messages as m
from tests.support.in_process.keys import World

SESSION = b"o" * 16


def test_a_key_gets_only_the_watched_changes_in_its_directory() -> None:
    with World() as world:
        user, admin, paths = world.key("k"), world.admin, ("/data/watched", "/outside", "/data/unwatched")
        inside, outside, _ = (admin.put(path).inode for path in paths)
        start = user.do(m.FollowChanges, 0, 0, SESSION, 0)
        position = start.feed, start.last, SESSION
        watch = user.do(m.WatchInodes, *position, 0, (inside, outside), 0, True).watch
        for path in paths:
            admin.do(m.Touch, path)
        assert user.do(m.FollowChanges, *position, 0, watch).inodes == ((0, "", inside),)
        assert not user.do(m.WatchInodes, *position, watch, (outside,), 0, False).inodes
