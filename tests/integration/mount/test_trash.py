"""Users restore what they have deleted from `.snapshot/.snapshot/trash`, and the kernel checks their permissions."""

import os
import shutil

import pytest

from dfs import errors
from dfs.mount.fuse import protocol as k
from tests.support.mount.daemon import Server
from tests.support.mount.fuse_mounts import MountPair, why_not_mountable
from tests.support.mount.requests import resolve

pytestmark = pytest.mark.long
needs_users = pytest.mark.skipif(
    bool(why_not_mountable() or os.geteuid()) or not shutil.which("setpriv"), reason="needs FUSE, root and setpriv"
)

T = ".snapshot/.snapshot/trash"
ALICE, BOB = 1001, 1002
DESCRIBE = "find . -printf '%p %y %m %U:%G %l\\n' -type f -printf '%T@ ' -exec cat {} ';' | sort"


@pytest.fixture
def shell(pair: MountPair, request):
    """Run scripts as a user, in a directory of the test's own that everyone may write to."""
    name = request.node.name[:60]
    pair.shell(f"mkdir -m 777 {name}")

    def run(uid, script, mount=pair.first):
        user = "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"
        return pair.run(*user, "bash", "-euc", script, cwd=mount / name).split()

    run.path = f"/{name}"
    return run


@needs_users
def test_cp_restores_a_tree_with_its_attributes(pair, shell):
    make = "mkdir -p d/s; echo 1 >d/f; echo 2 >d/s/g; ln -s s/g d/l; chmod 2750 d; chmod 604 d/f; touch -d @5 d/f"
    before = shell(ALICE, f"{make}; {DESCRIBE}", pair.second)  # this mount would skip the trash for its new files
    assert shell(ALICE, f"rm -r d; ls {T}; ls -A . .snapshot; find . -mindepth 1") == ["d", ".:", ".snapshot:"]
    assert shell(BOB, f"cat {T}/d/f 2>&1 || :")[-2:] == ["Permission", "denied"]
    assert shell(ALICE, f"(echo x >{T}/d/f || rm {T}/d/f) 2>&1 | grep -c Read-only || :") == ["2"]
    assert shell(ALICE, f"cp -a {T}/d .; {DESCRIBE}") == before


@needs_users
def test_changes_of_the_trash_are_visible_at_once_on_all_mounts(pair, shell):
    show = f"ls {T} | cut -d- -f1; cat {T}/f || :"
    for content, listed in ("1", ["f"]), ("22", ["f", "f.deleted"]):
        shell(ALICE, f"echo {content} >f", pair.second)
        assert shell(ALICE, f"rm f; {show}") == shell(BOB, show, pair.second) == [*listed, content]
    with pair.cluster.client() as client:
        client.undelete(f"{shell.path}/f")
        assert shell(ALICE, show) == ["f", "1"]
        client.empty_trash()
        assert shell(ALICE, f"test ! -e {T}/f && echo gone") == ["gone"]


@needs_users
def test_another_user_cannot_read_what_a_private_directory_had(pair, shell):
    shell(ALICE, "for d in again moved opened; do mkdir -m 700 $d; mkdir $d/s; echo secret >$d/s/f; done", pair.second)
    shell(ALICE, "rm -r again moved/s/f opened/s/f; mv moved/s public; chmod 755 opened")
    trashes = " ".join(f"{directory}/{T}" for directory in (".", "again", "public", "opened", "opened/s"))
    assert shell(BOB, f"mkdir again; grep -rsh secret {trashes} || :") == []
    assert shell(ALICE, f"cat {T}/again/s/f moved/{T}/s/f") == ["secret", "secret"]


def test_a_directory_in_the_trash_does_not_lead_into_its_successor(here, other):
    def delete_with(name):
        other.make_directory("/d"), other.touch(f"/d/{name}"), other.delete("/d", recursive=True)

    delete_with("public")
    node = resolve(here, f"{T}/d")
    handle = int.from_bytes(here.ask(k.OpenDirectory(0), node)[:8], "little")
    delete_with("secret")
    for request in k.ReadDirectory(handle, 0, 4096, False), k.Lookup("secret"), k.ListXattr(100):
        with pytest.raises(errors.Conflict):
            here.ask(request, node)


@pytest.mark.parametrize("counted", [{"has_close_to_open": False}], indirect=True)
def test_a_mount_that_caches_absent_names_sees_each_deletion(counted, other, monkeypatch):
    monkeypatch.setattr("dfs.mount.handlers.names.LOOKUPS_WITHIN_S", 3600.0)
    other.make_directory("/nocto")
    for name in "abc":
        other.touch(f"/nocto/{name}"), other.delete(f"/nocto/{name}")
        assert resolve(counted, f"nocto/{T}/{name}")


def test_unsent_deletions_are_visible_to_their_mount_and_to_others(cluster, other, monkeypatch):
    monkeypatch.setattr("dfs.mount.write_back.sender.WRITE_BACK_AFTER_S", 3600.0)
    monkeypatch.setattr("dfs.mount.write_back.sender.RETURN_AFTER_S", 3600.0)
    monkeypatch.setattr("dfs.mount.write_back.activity.ACQUIRE_AFTER_CHANGES", 0)
    other.make_directory("/unsent"), other.touch("/unsent/own"), other.touch("/unsent/other")
    mount = Server(cluster, is_async=True)
    try:
        for name in "own", "other":
            mount.ask(k.Unlink(name), resolve(mount, "unsent"))
            assert mount.client.write_back.unsent_paths() == [f"/unsent/{name}"]
            assert resolve(mount, f"unsent/{T}/own") if name == "own" else other.exists(f"/unsent/{T}/other")
    finally:
        mount.end()
