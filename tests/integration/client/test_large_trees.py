"""`cp -r`, `cp -a` and `setrep -R` of trees that exceed the limits of one command, with those limits lowered."""

import io
import itertools

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client.calls import trees
from dfs.errors import AlreadyExists, Conflict, InvalidArgument, QuotaExceeded, ReadOnly
from dfs.master.state.handlers import content_commands, tree_commands, tree_steps
from dfs.master.state.tree import budget
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

NAMES = [*(f"flat/{number:02}" for number in range(30)), "a/b/c/deep", "a/b/other", "z"]


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setattr(tree_commands, "SUBTREE_MAX", 10)
    monkeypatch.setattr(tree_steps, "STEP_MAX", 4)
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        client.put_many({f"/tree/{name}": name.encode() for name in NAMES}, parents=True)
        client.make_directory("/tree/empty")
        client.symlink("flat", "/tree/link")
        client.chmod("/tree/a", 0o700)
        client.setxattr("/tree", "user.note", b"top")
        yield client
        cluster.masters[0].state.check_invariants()
        assert cluster.masters[0].state.fault is None


def shape(client, top):
    return [(path[len(top) :], one.size, one.mode, one.link, one.replication) for path, one in client.walk(top)]


def names(client, path="/"):
    return [entry.path for entry in client.list(path)]


def after_first_step(client, monkeypatch, action):
    change, actions = client._change, [action]

    def change_and_act(build, kind):
        reply = change(build, kind)
        if kind is m.TreeStepReply and actions:
            actions.pop()()
        return reply

    monkeypatch.setattr(client, "_change", change_and_act)


@pytest.mark.guarantee("A copy of a tree appears atomically")
@pytest.mark.parametrize("source", ["/tree", "/tree/.snapshot/s"])
def test_large_tree_is_copied_and_appears_atomically(client, monkeypatch, source):
    client.snapshots.create("/tree", "s")
    seen = []
    after_first_step(client, monkeypatch, lambda: seen.append(client.exists("/copy")))
    assert client.copy(source, "/copy", recursive=True).file_count == len(NAMES) + 1
    assert (seen, names(client)) == ([False], ["copy", "tree"])
    assert shape(client, "/copy") == shape(client, "/tree")
    assert client.getxattr("/copy", "user.note") == b"top"
    client.snapshots.remove("/tree", "s")
    client.delete("/tree", recursive=True, skip_trash=True)
    for name in NAMES:
        client.get(f"/copy/{name}", content := io.BytesIO())
        assert content.getvalue() == name.encode()


@pytest.mark.guarantee("A copy of a tree appears atomically")
def test_failed_copy_of_a_large_tree_leaves_nothing(client, monkeypatch):
    client.make_directory("/out")
    with pytest.raises(AlreadyExists):
        client.copy("/tree", "/out", recursive=True)
    with pytest.raises(InvalidArgument):
        client.copy("/tree", "/tree/a/inside", recursive=True)
    client.quotas.set("/out", names=20)
    with pytest.raises(QuotaExceeded):
        client.copy("/tree", "/out/copy", recursive=True)
    client.quotas.clear("/out")
    after_first_step(client, monkeypatch, lambda: client.quotas.set("/out", names=19))
    with pytest.raises(QuotaExceeded):
        client.copy("/tree", "/out/copy", recursive=True)
    client.quotas.clear("/out")
    after_first_step(client, monkeypatch, lambda: (client.rename("/tree", "/old"), client.make_directory("/tree")))
    with pytest.raises(Conflict):
        client.copy("/tree", "/out/copy", recursive=True)
    assert names(client, "/out") == []


def run(client, *arguments):
    return CliRunner().invoke(cli, arguments, obj=Cli(client=client), catch_exceptions=False)


@pytest.mark.parametrize("rights", ["read,list,write", "read,list,append"])
def test_hard_links_survive_resent_steps_and_changes_of_leader(tmp_path, monkeypatch, rights):
    monkeypatch.setattr(m, "COPIED_LINKS_MAX", 8)
    monkeypatch.setattr(trees, "_LINKS_SIZE_MAX", 600)
    monkeypatch.setattr(tree_steps, "STEP_MAX", 4)
    with MemoryCluster(tmp_path, masters=3) as cluster, cluster.client() as admin:
        admin.put_many({f"/k/tree/a/{number}": b"x" * number for number in range(7)}, parents=True)
        for number in range(7):
            admin.link(f"/k/tree/a/{number}", f"/k/tree/z{number}")
        with admin.as_key(admin.keys.create("key", "/k", rights)) as client:
            change, leaders = client._change, itertools.cycle(["m2", "m3", "m1"])

            def change_twice(build, kind):
                sent = []
                reply = change(lambda call: sent.append(build(call)) or sent[-1], kind)
                cluster.lead(next(leaders))
                assert client._ask(sent[-1], kind) == reply
                return reply

            monkeypatch.setattr(client, "_change", change_twice)
            copy = client.copy("/k/tree", "/k/copy", recursive=True, preserve=True)
        assert (copy.mtime_ns, copy.stored_size) == (admin.stat("/k/tree").mtime_ns, admin.stat("/k/tree").stored_size)
        for number in range(7):
            one, other = admin.stat(f"/k/copy/a/{number}"), admin.stat(f"/k/copy/z{number}")
            assert (one.inode, one.link_count, one.size) == (other.inode, 2, number)
        for master in cluster.masters:
            master.state.check_invariants()


@pytest.mark.parametrize(("flag", "is_kept"), [("-a", True), ("-p", True), ("-r", False)])
def test_only_a_preserving_copy_keeps_the_time(client, flag, is_kept):
    old = client.touch("/tree/z", mtime_ms=5).mtime_ns
    client.put(b"", "/z")
    assert run(client, "cp", flag, "-f", "/tree/z", "/z").output == ""
    assert (client.stat("/z").mtime_ns == old) is is_kept


@pytest.mark.parametrize("flag", ["-a", "-r"])
def test_a_copied_symbolic_link_never_replaces_the_file_that_it_points_to(client, flag):
    client.symlink("z", "/tree/current")
    client.snapshots.create("/tree", "s")
    before = names(client, "/tree")
    assert run(client, "cp", flag, "-f", "/tree/.snapshot/s/current", "/tree/current").exit_code == 0
    assert "are the same file" in run(client, "cp", flag, "-f", "/tree/current", "/tree/z").stderr
    assert (client.readlink("/tree/current"), client.read_file("/tree/z")[1]) == ("z", b"z")
    assert names(client, "/tree") == before


def test_replication_of_a_large_tree_is_set_in_steps(client):
    client.snapshots.create("/tree", "s")
    assert client.set_replication("/tree", 2, recursive=True) == len(NAMES) + 1
    assert {entry[-1] for entry in shape(client, "/tree")} == {0, 2}
    assert {entry[-1] for entry in shape(client, "/tree/.snapshot/s")} == {0, 3}
    with pytest.raises(ReadOnly):
        client.set_replication("/tree/.snapshot/s", 2, recursive=True)
    client.quotas.set("/tree", stored_size=client.stat("/tree").stored_size + 100)
    with pytest.raises(QuotaExceeded):
        client.set_replication("/tree", 3, recursive=True)
    assert {entry[-1] for entry in shape(client, "/tree")} == {0, 2}


def test_replication_of_many_hard_links_is_set_in_steps(client, monkeypatch):
    monkeypatch.setattr(content_commands, "LINKED_NAMES_MAX", 2)
    client.make_directory("/links")
    for number in range(5):
        client.link(f"/tree/flat/{number:02}", f"/links/{number}")
    assert client.set_replication("/links", 1, recursive=True) == 5
    assert [entry.replication for entry in client.list("/tree/flat", limit=6)] == [1, 1, 1, 1, 1, 3]


def test_batches_that_the_masters_end_early_are_continued(client, monkeypatch):
    monkeypatch.setattr(budget, "WORK_MAX", 30)
    contents = {f"{number}/f": bytes([number]) * 3000 * (number % 3) for number in range(9)}
    client.put_many({f"/tree/new/{key}": data for key, data in contents.items()}, parents=True)
    assert {key: b"".join(client.read(f"/tree/new/{key}")) for key in contents} == contents
    assert list(client.objects("/tree/new").delete_many([*contents, "missing"])) == ["missing"]
    assert client.stat("/tree/new").file_count == 0
