"""A mount with an access key shows the key's entries as those of the user who mounted."""

import os

import msgspec
import pytest
from msgspec.structs import replace

from dfs.mount.access_key import OwnerMap
from dfs.net.grants import KeyGrant
from dfs.net.messages import KeyRecord, KeyState
from dfs.net.parts import FileStatus, Kind

DIRECTORY = FileStatus("/home", Kind.DIRECTORY, 0, 0, 0, 5, 0, 0, 0)


@pytest.mark.parametrize(("directory_uid", "uid", "shown"), [(700, 700, 1000), (700, 701, 701), (0, 0, 0)])
def test_entries_of_the_owner_of_the_directory_are_shown_as_local(directory_uid: int, uid: int, shown: int) -> None:
    owners = OwnerMap((1000, 1000), None, DIRECTORY.inode, directory_uid)
    assert owners.shown(replace(DIRECTORY, inode=6, uid=uid, gid=50)) == (shown, 50)


def owners_for(monkeypatch, owner, *, uid=1000, local_groups=(), directories=()):
    """Return the map of a key with the groups 60 and 61, for a local user whose primary group is 100."""
    for name, value in {"getuid": uid, "getgid": 100, "getgroups": [100, *local_groups]}.items():
        monkeypatch.setattr(os, name, lambda value=value: value)
    grants = KeyGrant("/a", 15, (60,)), KeyGrant("/b", 15, (61,))
    key = KeyRecord(b"", "k", "/a", 15, 1, 1, KeyState.ACTIVE, 0, 0, owner=owner, granted=grants)
    return msgspec.msgpack.decode(msgspec.msgpack.encode(OwnerMap.for_key(key, directories)), type=OwnerMap)


@pytest.mark.parametrize(
    ("uid", "local_groups", "shown", "stored"),
    [
        (1000, (), [100, 100, 100, 62], [50, 60, 61, 50]),
        (1000, (61,), [100, 100, 61, 62], [50, 60, 61, 50]),  # the GID of a source may have stood for 60
        (1000, (60, 61), [100, 60, 61, 62], [50, 50, 50, 50]),
        (0, (), [100, 60, 61, 62], [50, 50, 50, 50]),
    ],
)
def test_the_local_group_stands_for_those_that_the_account_lacks(monkeypatch, uid, local_groups, shown, stored):
    owners, gids = owners_for(monkeypatch, (700, 50), uid=uid, local_groups=local_groups), (50, 60, 61, 62)
    assert [owners.shown(replace(DIRECTORY, gid=gid))[1] for gid in gids] == shown
    assert [owners.stored(uid, 100, lambda gid=gid: gid)[1] for gid in gids] == stored


def test_a_key_without_an_owner_has_the_directory_of_each_grant(monkeypatch):
    directories = [replace(DIRECTORY, inode=inode, uid=uid) for inode, uid in ((5, 700), (6, 701), (7, 0))]
    owners = owners_for(monkeypatch, None, directories=directories)
    assert {owners.shown(directory) for directory in directories} == {(1000, 100)}
    assert [owners.shown(replace(DIRECTORY, inode=8, uid=uid))[0] for uid in (700, 701, 702, 0)] == [1000, 1000, 702, 0]
