"""`DfsClient.versions` finds a path in the trash and in snapshots, and the commands say how to bring it back."""

import io
import itertools
import json
import os
import re
import shlex
from unittest import mock

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import ClusterAccess, DfsClient
from dfs.client.core import core_of
from dfs.errors import AccessDenied, Overloaded
from dfs.net import messages as m
from dfs.testing.memory_client import MemoryClient
from tests.support.in_process.cluster import MemoryCluster

_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_servers=1, replication=1) as made:
        yield made


@pytest.fixture
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture
def home(client):
    client.make_directory(path := f"/home{next(_numbers)}")
    return path


def key_client(client, root, rights="read,list,append,write"):
    """The client is not told the key's directory, like one that is made from S3 credentials."""
    file = client.keys.key_file(client.keys.create(f"key{next(_numbers)}", root, rights))
    return DfsClient(ClusterAccess(file.key.cluster, file.masters, key=file.key))


def run(client, *arguments):
    return CliRunner().invoke(cli, arguments, obj=Cli(client=client), catch_exceptions=False)


def follow_advice(client, text):
    """Run the first command of a message that restores something."""
    words = shlex.split(re.search(r"`(dfs (?:cp|undelete|snapshot restore|versions restore) [^`]*)`", text)[1])
    for is_separator, command in itertools.groupby(words, lambda word: word == "&&"):
        if not is_separator:
            result = run(client, *list(command)[1:])
            assert result.exit_code == 0, result.output


def put(client, path, content):
    client.put(content, path, parents=True, overwrite=True)


def content(client, path):
    return bytes(client.read_file(path)[1])


def saved(client, path):
    """Return the name and the content of each version in a snapshot."""
    return sorted((it.snapshot.name, content(client, it.status.path)) for it in client.versions(path) if it.snapshot)


def test_versions_come_from_all_ancestors_and_the_trash_newest_first(client, home):
    path = f"{home}/a/b/f"
    client.snapshots.create(home, "0-before")
    for directory, name in [(f"{home}/a", "1"), (home, "2"), (f"{home}/a", "3")]:
        put(client, path, name.encode())
        client.snapshots.create(directory, name)
    put(client, f"{home}/a/other/f", b"other")
    client.snapshots.create(f"{home}/a/other", "sibling")
    first = client.delete(path).trash_id
    put(client, path, b"four")
    second = client.delete(f"{home}/a/b", recursive=True).trash_id
    found = list(client.versions(path))
    assert [it.snapshot.name if it.snapshot else it.trash_entry.trash_id for it in found] == [second, first, *"321"]
    assert [it.status and it.status.size for it in found[:2]] == [4, 1]
    assert {it.path for it in found} == {path}
    assert saved(client, path) == saved(client, found[-1].status.path) == [("1", b"1"), ("2", b"2"), ("3", b"3")]
    absent = [it for it in client.versions(path, with_trash=False, with_absent=True) if it.status is None]
    assert [it.snapshot.name for it in absent] == ["0-before"]


def test_deleted_directory_is_a_version_only_of_what_it_contained(client, home):
    put(client, f"{home}/d/f", b"x")
    client.delete(f"{home}/d", recursive=True)
    put(client, f"{home}/d", b"a file has no entries")
    client.delete(f"{home}/d")
    said = run(client, "undelete", f"{home}/d/never").stderr
    assert not list(client.versions(f"{home}/d/never"))
    assert "no snapshot has" in said
    follow_advice(client, run(client, "undelete", f"{home}/d/f").stderr)
    assert content(client, f"{home}/d/f") == b"x"


def test_symbolic_links_are_followed_but_never_to_a_live_file(client, home):
    put(client, f"{home}/p/docs/f", b"old")
    links = {
        "absolute": f"{home}/p/docs",
        "p/relative": "docs",
        "p/gone": "docs",
        "p/out": f"{home}/live",
        "loop": "loop",
    }
    for link, target in {**links, "file": "absolute/f"}.items():
        client.symlink(target, f"{home}/{link}")
    client.snapshots.create(f"{home}/p", "s")
    put(client, f"{home}/live/f", b"live")
    client.delete(f"{home}/p/gone", skip_trash=True)
    for _ in ("existing", "dangling"):
        for path in ("absolute/f", "p/relative/f", "p/gone/f", "file"):
            assert saved(client, f"{home}/{path}") == [("s", b"old")], path
        if client.exists(f"{home}/p/docs"):
            client.delete(f"{home}/p/docs", recursive=True)
    assert [it.trash_entry.path for it in client.versions(f"{home}/file") if it.trash_entry] == [f"{home}/p/docs"]
    for path in ("p/out/f", "p/out", "loop/f"):
        assert not list(client.versions(f"{home}/{path}")), path


def test_directory_that_was_replaced_by_a_link_keeps_its_versions(client, home):
    put(client, f"{home}/docs/f", b"old")
    client.snapshots.create(home, "1")
    client.rename(f"{home}/docs", f"{home}/archive")
    client.symlink("archive", f"{home}/docs")
    put(client, f"{home}/docs/f", b"new")
    client.snapshots.create(home, "2")
    assert saved(client, f"{home}/docs/f") == [("1", b"old"), ("2", b"new")]


def test_key_learns_nothing_outside_its_directory(client, home):
    mine = f"{home}/mine"
    put(client, f"{mine}/d/f", b"of the previous owner")
    client.delete(mine, recursive=True)
    put(client, f"{mine}/d/f", b"mine")
    put(client, f"{home}/secret/f", b"secret")
    client.symlink("../secret", f"{mine}/out")
    client.snapshots.create(home, "above")
    client.snapshots.create(mine, "own")
    client.delete(f"{home}/secret/f")
    client.delete(f"{mine}/d", recursive=True, skip_trash=True)
    with key_client(client, mine) as key, key_client(client, mine, "read,write") as unlisted:
        assert [it.snapshot.name for it in key.versions(f"{mine}/d/f")] == ["own"]
        assert not list(key.versions(f"{mine}/out/f"))
        for who, path in [(key, f"{home}/secret/f"), (key, home), (unlisted, f"{mine}/d/f")]:
            with pytest.raises(AccessDenied):
                list(who.versions(path))
        assert run(unlisted, "undelete", f"{mine}/d/f").exit_code == 3
        assert "cannot see snapshots above" in run(key, "undelete", f"{mine}/never").stderr
        follow_advice(key, run(key, "undelete", f"{mine}/d/f").stderr)
        assert content(key, f"{mine}/d/f") == b"mine"


def test_requests_grow_with_pages_and_not_with_snapshots(client, home, monkeypatch):
    monkeypatch.setattr(m, "SNAPSHOTS_PAGE_MAX", 10)
    monkeypatch.setattr(m, "LIST_LIMIT_MAX", 10)
    for number in range(25):
        put(client, f"{home}/d/f", b"x")
        client.snapshots.create(home, f"{number:02}")
        client.delete(f"{home}/d" if number % 2 else f"{home}/d/f", recursive=True)
    sent, ask = [], client._ask
    client._ask = lambda message, reply: (sent.append(type(message)), ask(message, reply))[1]
    found = list(client.versions(f"{home}/d/f"))
    assert [it.snapshot.name for it in found if it.snapshot] == [f"{number:02}" for number in reversed(range(25))]
    assert len({it.trash_entry.trash_id for it in found if it.trash_entry}) == 25
    assert [sent.count(kind) for kind in (m.Stat, m.ListSnapshots, m.ListTrash)] == [4, 5, 3]


def test_fake_client_has_the_versions_in_its_trash():
    client = MemoryClient()
    client.put(io.BytesIO(b"1"), "/d/e/f", parents=True)
    client.delete("/d/e/f")
    client.put(io.BytesIO(b"22"), "/d/e/f")
    client.delete("/d", recursive=True)
    assert [(it.trash_entry.path, it.status.size) for it in client.versions("/d/e/f")] == [("/d", 2), ("/d/e/f", 1)]
    assert [it.status.size for it in client.versions("/d/e")] == [2]
    assert not list(client.versions("/d/never"))


# --- the commands


@pytest.mark.parametrize("command", ["explain", "undelete", "snapshot ls"])
def test_command_restores_a_file_that_only_a_snapshot_has(client, home, command):
    path = f"{home}/it's [a] $dir/-sub/a *.txt"
    put(client, path, b"draft")
    client.snapshots.create(home, "-mon day")
    client.delete(f"{home}/it's [a] $dir", recursive=True, skip_trash=True)
    result = run(client, *command.split(), path)
    assert result.exit_code == 3
    assert "cannot be restored" not in result.output
    follow_advice(client, result.output)
    assert content(client, path) == b"draft"


def test_advice_offers_no_version_that_shares_a_lost_chunk(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as client:
        client.make_directory("/d")
        client.put(old := os.urandom(100_000), "/d/f")
        client.snapshots.create("/d", "1-intact")
        client.put(os.urandom(100_000), "/d/f", overwrite=True)
        client.snapshots.create("/d", "2-lost")
        (extent,) = core_of(client).ask(m.Locate("/d/f"), m.LocateReply).extents
        cluster.masters[0].state.parts.chunks.drop_replica(extent.handle, cluster.chunk_servers[0].store.server_id)
        client.truncate("/d/f", 90_000)
        follow_advice(client, said := run(client, "explain", "/d/f").output)
        assert "the newest readable one is" in said
        assert content(client, "/d/f.1-intact") == old
        client.snapshots.create("/d", "3-lost")
        client.delete("/d/f")
        assert "readable version: `dfs cp /d/.snapshot/1-" in run(client, "snapshot", "ls", "--versions", "/d/f").output
        client.snapshots.remove("/d", "3-lost")
        run(client, "expunge")
        said = run(client, "undelete", "/d/f").output
        assert re.search("`dfs cp /d/.snapshot/1-intact/f .*newest version in a snapshot is unreadable", said)
        with mock.patch.object(type(client.inspection), "survey", side_effect=Overloaded("busy")):
            assert "`dfs cp /d/.snapshot/2-lost/f " in run(client, "undelete", "/d/f").output
        client.snapshots.remove("/d", "1-intact")
        said = run(client, "explain", "/d/f").output
        assert ("restores it" in said, "`dfs explain /d/.snapshot/2-lost/f`" in said) == (False, True)


def test_advice_never_replaces_anything(client, home):
    for name in ("changed", "same", "was-directory/f", "dangling/f", "n" * 255):
        put(client, f"{home}/{name}", b"old")
    client.snapshots.create(home, "s")
    assert "snapshot" not in run(client, "explain", f"{home}/same").output
    for name in ("was-directory", "dangling"):
        client.delete(f"{home}/{name}", recursive=True, skip_trash=True)
    client.symlink("nowhere", f"{home}/dangling")
    current = ("changed", "was-directory", "n" * 255)
    for name in current:
        put(client, f"{home}/{name}", b"new")
    for name in ("changed", "was-directory/f", "dangling/f", "n" * 255):
        before = {entry.path for entry in client.list(home)}
        follow_advice(client, run(client, "explain", f"{home}/{name}").output)
        (copy,) = {entry.path for entry in client.list(home)} - before
        assert content(client, f"{home}/{copy}") == b"old"
        client.delete(f"{home}/{copy}", skip_trash=True)
    assert {content(client, f"{home}/{name}") for name in current} == {b"new"}


@pytest.mark.parametrize("command", ["explain", "snapshot ls", "snapshot ls --versions"])
@pytest.mark.parametrize("was_deleted_before", [False, True])
def test_command_finds_a_directory_whose_files_were_deleted_one_at_a_time(client, home, command, was_deleted_before):
    if was_deleted_before:
        put(client, f"{home}/d/f", b"older")
        client.delete(f"{home}/d", recursive=True)
    put(client, f"{home}/d/f", b"x")
    client.delete(f"{home}/d/f")
    client.remove_directory(f"{home}/d")
    follow_advice(client, run(client, *command.split(), f"{home}/d").output)
    assert content(client, f"{home}/d/f") == b"x"


def test_snapshot_ls_shows_the_versions_in_the_snapshots_of_an_ancestor(client, home):
    docs = f"{home}/docs"
    put(client, f"{docs}/f", b"old")
    client.snapshots.create(home, "monday")
    for path in (docs, f"{docs}/f"):
        result = run(client, "snapshot", "ls", path)
        assert f"{home}/.snapshot/monday/docs" in result.stdout
        assert json.loads(run(client, "snapshot", "ls", "--json", path).stdout) == []
    client.snapshots.create(docs, "own")
    result = run(client, "snapshot", "ls", docs)
    assert [line.split()[-2:] for line in result.stdout.splitlines()] == [["DIRECTORY", "NAME"], [docs, "own"]]
    assert "monday" in result.stderr
    assert not run(client, "snapshot", "ls", home).stderr

    trash_id = client.delete(f"{docs}/f").trash_id
    rows = run(client, "snapshot", "ls", "--versions", f"{docs}/f").stdout.splitlines()[1:]
    places = [f"trash entry {trash_id}", f"{docs}/.snapshot/own/f", f"{home}/.snapshot/monday/docs/f"]
    assert [row.split(maxsplit=6)[6] for row in rows] == places
    listed = json.loads(run(client, "snapshot", "ls", "--versions", "--json", f"{docs}/f").stdout)
    assert [it["snapshot"] and it["entry"]["path"] for it in listed] == [None, *places[1:]]


def test_restore_takes_an_absolute_path_unless_the_snapshot_has_it_as_a_relative_one(client, home):
    def restored(directory, inner):
        result = run(client, "snapshot", "restore", directory, "s", inner, "--no-safety")
        return result.stdout.split()[1] if result.exit_code == 0 else result.exit_code

    for name in ("a", "b", f"{home[1:]}/b"):
        put(client, f"{home}/{name}", b"x")
    client.snapshots.create(home, "s")
    client.symlink(home, link := f"{home}-link")
    for directory, inner in [(home, "a"), (home, "/a"), (home, f"{home}/a"), (link, f"{link}/a"), (link, f"{home}/a")]:
        assert restored(directory, inner) == f"{home}/a"
    assert restored(home, f"{home}/b") == f"{home}{home}/b"
    assert restored(home, f"{home}x/a") == restored(home, f"{home}/missing") == 3


def test_messages_about_space_mention_snapshots(client, home):
    for name in "ab":
        put(client, f"{home}/{name}", b"x")
    client.snapshots.create(home, "s")
    client.delete(f"{home}/a")
    assert "except what snapshots hold" in run(client, "df").stdout
    for command in (["trash", "empty"], ["rm", "--skip-trash", f"{home}/b"]):
        assert "data that is also in a snapshot keeps its space" in run(client, *command).stdout


def test_path_at_the_length_limit_has_versions(client, home):
    path = f"{home}{('/' + 'n' * 250) * 16}/".ljust(4096, "f")
    put(client, path, b"old")
    client.snapshots.create(home, "-s")
    assert run(client, "explain", path).exit_code == run(client, "snapshot", "ls", path).exit_code == 0
    client.delete(path, skip_trash=True)
    follow_advice(client, run(client, "explain", path).output)
    assert content(client, path) == b"old"


def test_name_of_a_dangling_link_is_not_taken_for_a_pattern(client, home):
    put(client, f"{home}/a1", b"another file")
    client.symlink("nowhere", link := f"{home}/a[1]")
    client.snapshots.create(home, "s")
    run(client, "rm", "--skip-trash", link)
    assert [entry.path for entry in client.list(home)] == ["a1"]
    follow_advice(client, run(client, "undelete", link).stderr)
    assert client.lstat(link).link == b"nowhere"


def test_explain_does_not_call_a_path_in_a_snapshot_deleted(client, home):
    put(client, f"{home}/f", b"x")
    client.snapshots.create(home, "s")
    client.delete(f"{home}/f")
    assert "deleted" not in run(client, "explain", f"{home}/.snapshot/s/f").output
    result = run(client, "explain", "--json", f"{home}/.snapshot/missing/f")
    assert (result.exit_code, json.loads(result.stdout)["state"]) == (3, "unknown")
