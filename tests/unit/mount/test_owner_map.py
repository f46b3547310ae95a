"""A mount with an access key shows the key's entries as those of the user who mounted."""

import pytest
from msgspec.structs import replace

from dfs.mount.access_key import OwnerMap
from dfs.net.parts import FileStatus, Kind

DIRECTORY = FileStatus("/home", Kind.DIRECTORY, 0, 0, 0, 5, 0, 0, 0)


@pytest.mark.parametrize(("directory_uid", "uid", "shown"), [(700, 700, 1000), (700, 701, 701), (0, 0, 0)])
def test_entries_of_the_owner_of_the_directory_are_shown_as_local(directory_uid: int, uid: int, shown: int) -> None:
    owners = OwnerMap((1000, 1000), None, DIRECTORY.inode, directory_uid)
    assert owners.shown(replace(DIRECTORY, inode=6, uid=uid, gid=50)) == (shown, 50)
