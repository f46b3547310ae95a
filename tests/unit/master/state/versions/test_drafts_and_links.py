"""What the changes of one open file keep, and the versions of hard links."""

import pytest

from dfs.master.state.levels import LEVEL_VERSIONS
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.net.stamps import LockMode, stamp_of
from tests.support.in_process.single_master import SESSION
from tests.support.in_process.versioned_master import VersionedMaster

pytestmark = pytest.mark.guarantee("A locked version cannot be removed")


@pytest.fixture
def master():
    made = VersionedMaster(reloads=True)
    made.enable("/v", retention=m.DefaultRetention(LockMode.COMPLIANCE, days=1))
    made.do(m.CreateFile, "/v/f")
    return made


def write(master, draft, offset, size, path="/v/f"):
    content = master.content(size)
    master.sequence += 1
    call = CallId(SESSION, master.sequence, master.sequence, draft=draft)
    assert isinstance(master.apply(m.WriteRange(call, path, offset, *content)), m.StatReply)


@pytest.mark.parametrize("other", [b"", b"other"])
def test_a_draft_is_one_version_that_the_next_writer_keeps(master, other):
    for size in 1, 2, 3:
        write(master, b"creator", 0, size)
        master.now_ms += 100_000
    write(master, other, 0, 4)
    assert master.sizes("/v/f") == [4, 3]


def test_an_append_does_not_make_complete_content_a_draft(master):
    write(master, b"creator", 0, 3)
    write(master, b"other", 3, 1)
    write(master, b"other", 0, 5)
    assert master.sizes("/v/f") == [5, 4]


def test_an_explicit_lock_ends_a_draft(master):
    write(master, b"creator", 0, 3)
    master.do(m.ChangeVersion, "/v/f", 0, is_held=True)
    write(master, b"creator", 0, 4)
    assert master.sizes("/v/f") == [4, 3]


def test_a_new_link_has_its_own_lock_and_makes_no_version_of_the_other_names(master):
    master.put("/v/0")
    for day in range(1, 4):
        master.now_ms += m.DAY_MS
        master.do(m.Link, f"/v/{day - 1}", f"/v/{day}")
    locks = [stamp_of(it).lock for day in range(4) for it in master.statuses(f"/v/{day}")]
    assert [it.until_ms // m.DAY_MS for it in locks] == [1, 2, 3, 4]


def test_a_write_through_a_link_outside_keeps_the_locked_content(master):
    write(master, b"creator", 0, 3)
    master.do(m.Link, "/v/f", "/outside")
    write(master, b"other", 0, 4, "/outside")
    master.do(m.Delete, "/v/f")
    assert master.sizes("/v/f") == [None, 4, 3]


def test_links_are_refused_until_the_upgrade_is_finished():
    master = VersionedMaster(LEVEL_VERSIONS)
    master.enable("/v")
    master.put("/v/f")
    assert master.error(m.Link, "/v/f", "/g") == "not_permitted"
