"""The commands that errors and warnings about versioned directories suggest have the stated effect."""

import re
import shlex

import pytest

from dfs.client import VersioningState
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

ROOT = "/home/ada/my [work]"


@pytest.fixture
def client(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as made:
        made.make_directory(ROOT, parents=True)
        yield made


@pytest.fixture
def dfs(client):
    return Dfs(client)


def fill(client, lock):
    Dfs(client)("versions", "set", ROOT, *(("--lock", lock, "--retain", "9d") if lock else ()))
    for name in [".hidden", "d/f"] * 2:
        client.put(b"x", f"{ROOT}/{name}", parents=True, overwrite=True)


def follow(dfs, text, first):
    for command in re.search(f"`(dfs {first} .*?)`", text)[1].replace("NEW_PATH", "/retained").split(" && "):
        dfs(*shlex.split(command)[1:])


@pytest.mark.parametrize(("lock", "first"), [("", "find"), ("governance", "find"), ("compliance", "mv")])
def test_a_home_with_a_versioned_subdirectory_can_be_removed(client, dfs, lock, first):
    fill(client, lock)
    follow(dfs, dfs.error("rm", "-r", "/home/ada"), first)
    dfs("rm", "-r", "/home/ada")
    assert not list(client.list("/home"))


@pytest.mark.parametrize(("lock", "first"), [("", "versions rm"), ("governance", "mv"), ("compliance", "mv")])
def test_the_parent_of_a_versioned_directory_can_be_versioned(client, dfs, lock, first):
    fill(client, lock)
    follow(dfs, dfs.error("versions", "set", "/home"), first)
    dfs("versions", "set", "/home")
    assert dfs("cat", f"{ROOT}/.hidden", f"{ROOT}/d/f") == b"xx"


def test_changing_the_expiry_warns_that_it_resumes_versioning(client, dfs):
    dfs("versions", "set", ROOT, "--suspend")
    assert not dfs.warnings("versions", "set", ROOT, "--keep", "9d", "--suspend")
    assert "--suspend" in dfs.warnings("versions", "set", ROOT, "--keep", "30d")
    assert client.versioning.effective(ROOT).settings.state is VersioningState.ENABLED
    assert not dfs.warnings("versions", "set", ROOT, "--keep", "30d")
