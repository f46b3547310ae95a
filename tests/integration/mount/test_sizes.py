"""`sendfile` and `copy_file_range` stop at the size that the kernel has cached, so an open must refresh that size.

The tests call the request handlers in place of the kernel. test_end_to_end.py has a test with a real one.
"""

import os
from pathlib import Path

import pytest

from dfs import errors
from dfs.mount.cache import kernel_size
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers import opening
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import HEADER, MANUAL_FEED, Machine

pytestmark = pytest.mark.long

KTHREADD = 2


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def here(cluster):
    machine = Machine(cluster, features=MANUAL_FEED, has_cached_sizes=True)
    machine.filesystem._feed.poll()
    yield machine
    machine.end()


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture
def grown(cluster, here, name):
    """The node of a file that another mount has extended since this one closed it."""
    node, there = here.put(name, b"one"), Machine(cluster)
    handle = there.open(there.look(name))
    there.write(handle, b"two", 3)
    there.close(handle)
    there.end()
    return node


def test_an_open_is_retried_once_although_the_kernel_was_sent_the_new_size(here, grown, name, monkeypatch):
    """The kernel discards a reply if an invalidation arrives while it waits for that reply."""
    monkeypatch.setattr(opening, "RACE_S", 3600)
    monkeypatch.setattr(kernel_size, "RACE_S", 3600)
    here.filesystem._feed.poll()
    here.ask(k.GetAttributes(0, 0), grown)
    with pytest.raises(errors.Conflict):
        here.open(grown, os.O_RDONLY)
    here.look(name)
    here.close(here.open(grown, os.O_RDONLY))
    here.close(here.open(grown, os.O_RDONLY))


def test_no_invalidation_can_overtake_the_lookup_of_the_retry(here, grown, monkeypatch):
    monkeypatch.setattr(kernel_size, "RACE_S", 3600)
    with pytest.raises(errors.Conflict):
        here.open(grown, os.O_RDONLY)
    here.notifications.clear()
    with pytest.raises(errors.Conflict):  # another reader
        here.filesystem.handlers[k.Open](HEADER._replace(node=grown, pid=os.getpid()), k.Open(os.O_RDONLY))
    here.filesystem._feed.start()
    here.filesystem._feed.catch_up()
    assert b"".join(k.invalidate_inode(grown, with_pages=False)) not in here.notifications


@pytest.mark.parametrize("is_lookup", [False, True])
def test_attributes_bypass_the_cache_during_a_refresh(cluster, here, grown, name, monkeypatch, is_lookup):
    """A caller without a thread ID is not refused again, so its permission check must fetch the size."""
    monkeypatch.setattr(kernel_size, "RACE_S", 3600)
    with pytest.raises(errors.Conflict):
        here.open(grown, os.O_RDONLY)
    here.look(name)
    here.close(here.open(grown, os.O_RDONLY))
    here.look(name)
    here.look(name)
    with cluster.client() as other:
        other.truncate(f"/{name}", 0x123456)
    reply = here.ask(k.Lookup(name)) if is_lookup else here.ask(k.GetAttributes(0, 0), grown)
    assert (0x123456).to_bytes(8, "little") in reply


def test_a_file_that_has_not_grown_elsewhere_opens_at_once(cluster, here):
    node, handle = here.create("local")
    for offset in range(2):
        here.ask(k.GetAttributes(0, 0), node)
        here.write(handle, b"x", offset)
    here.close(handle)
    here.ask(k.GetAttributes(0, 0), node)
    here.close(here.open(node, os.O_RDONLY))
    handle = here.open(node, os.O_WRONLY | os.O_APPEND)
    here.write(handle, b"more", 2)
    here.close(handle)
    here.close(here.open(node, os.O_RDONLY))
    there = Machine(cluster, has_cached_sizes=True)
    node = there.look("local")
    assert there.look("local") == node
    handle = there.open(node, os.O_RDONLY)
    assert there.ask(k.Read(handle, 0, 100)) == b"xxmore"
    there.close(handle)
    there.end()


def test_a_kernel_thread_is_not_asked_to_retry(here, grown):
    """The kernel's NFS server would pass ESTALE on to its client."""
    name = Path(f"/proc/{KTHREADD}/comm")
    if not name.exists() or name.read_text() != "kthreadd\n":
        pytest.skip("kernel threads are not visible in this PID namespace")
    (reply,) = here.filesystem.handlers[k.Open](HEADER._replace(node=grown, pid=KTHREADD), k.Open(os.O_RDONLY))
    handle = int.from_bytes(reply[:8], "little")
    assert here.ask(k.Read(handle, 0, 100)) == b"onetwo"
    here.close(handle)
