"""A name exists on a mount as soon as its creator has returned. SEED=7 replays a history; SEEDS=500 runs more.

The mounts in `DEAF_MOUNTS` ignore their change feeds, so that their caches are as stale as they can ever be.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from itertools import count
from random import Random

import pytest

from dfs.errors import Conflict
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.stale_retries import StaleRetries
from dfs.testing.cluster import ClusterUnderTest
from tests.differential.differences import seeds
from tests.differential.mount_runner import Worker
from tests.support.frontends.s3 import new_credentials, running_gateway
from tests.support.in_process.commands import Dfs
from tests.support.mount.daemon import Server
from tests.support.mount.fuse_mounts import cut, require_permission, why_not_mountable
from tests.support.tiers import sampled

pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("Metadata is linearizable"),
    pytest.mark.skipif(bool(why_not_mountable()), reason="needs FUSE"),
    pytest.mark.skipif(os.geteuid() != 0, reason="the files of other interfaces belong to root"),
]
DEAF = (
    "from dfs.cli.main import main; from dfs.mount import feed; feed.TIMEOUT_S = 60; "
    "feed.ChangeFeed._invalidate = lambda *_: []; main()"
)
BUCKET = "names"
DEAF_MOUNTS = {"default": "cto", "write-back": "close=async", "nocto": "nocto"}
HEARING_MOUNTS = {"hearing": "cto", "other": "cto", "deferring": "close=async"}
_numbers = count()


class World:
    """The interfaces of one cluster. Paths are relative to the bucket."""

    def __init__(self, base, client, s3, worker):
        self.base, self.client, self.s3, self.worker, self.dfs = base, client, s3, worker, Dfs(client)

    def on(self, mount, call, *paths, more=()):
        """Make a system call on a mount, and return its result or the name of its error."""
        return self.worker.call(call, *(f"{self.base / mount}/{BUCKET}/{path}" for path in paths), *more)

    def open(self, mount, path, flags="O_RDONLY", descriptor="fd0"):
        return self.worker.call("open", descriptor, f"{self.base / mount}/{BUCKET}/{path}", flags)

    def creators(self, path, source):
        """Return all ways to make the file `path`, some of which use the file `source`."""
        new, old = f"/{BUCKET}/{path}", f"/{BUCKET}/{source}"
        found = {
            "library put": lambda: self.client.put(b"x", new),
            "library rename": lambda: self.client.rename(old, new),
            "library link": lambda: self.client.link(old, new),
            "dfs touch": lambda: self.dfs("touch", new),
            "dfs mv": lambda: self.dfs("mv", old, new),
            "S3 put": lambda: self.s3.put_object(Bucket=BUCKET, Key=path, Body=b"x"),
            "S3 copy": lambda: self.s3.copy_object(Bucket=BUCKET, Key=path, CopySource=old[1:]),
        }
        for mount in "other", "deferring":
            found[f"{mount} open"] = lambda mount=mount: self.open(mount, path, "O_WRONLY|O_CREAT", "fd1")
            found[f"{mount} rename"] = lambda mount=mount: self.on(mount, "rename", source, path)
            found[f"{mount} link"] = lambda mount=mount: self.on(mount, "link", source, path)
        return found

    def new_tree(self):
        """Create and return a directory with `a/b`, and a symbolic link `current` to `a`."""
        top = f"tree-{next(_numbers)}"
        self.client.make_directory(f"/{BUCKET}/{top}/a/b", parents=True)
        self.client.symlink("a", f"/{BUCKET}/{top}/current")
        return top

    def replace(self, top, how):
        """Let another directory take the place of one on the way to `a/b`."""
        top, spare = f"/{BUCKET}/{top}", f"spare-{next(_numbers)}"
        if how == "link":
            self.client.make_directory(f"{top}/{spare}/b", parents=True)
            self.client.symlink(spare, f"{top}/next")
            self.client.rename(f"{top}/next", f"{top}/current", overwrite=True)
            return
        action, path = how.split()
        if action == "rename":
            self.client.rename(f"{top}/{path}", f"{top}/{spare}")
        else:
            self.client.delete(f"{top}/{path}", recursive=True)
        self.client.make_directory(f"{top}/a/b", parents=True)


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    base = tmp_path_factory.mktemp("names").resolve()
    require_permission(base / "try")
    with ExitStack() as stack:
        cluster = stack.enter_context(ClusterUnderTest(base, masters=1, chunk_servers=1))
        client, worker = stack.enter_context(cluster.client()), Worker()
        client.make_directory(f"/{BUCKET}")
        stack.callback(worker.stop)
        stack.callback(cut, base)
        environ = {**os.environ, "DFS_SETTINGS": str(base / "metadata.json"), "DFS_KEY_FILE": ""}
        for name, options in (DEAF_MOUNTS | HEARING_MOUNTS).items():
            program = ("-c", DEAF) if name in DEAF_MOUNTS else ("-m", "dfs")
            arguments = "--config", cluster.config_path, "mount", "-o", f"{options},log={base / name}.log", base / name
            subprocess.run([sys.executable, "-P", *program, *arguments], env=environ, check=True, timeout=60)
        gateway = stack.enter_context(running_gateway(cluster))
        yield World(base, client, stack.enter_context(gateway.boto3(new_credentials(client, "names"))), worker)


def is_found(world, mount, how, path):
    directory, _, name = path.rpartition("/")
    match how:
        case "stat":
            return isinstance(world.on(mount, "stat", path), dict)
        case "open":
            return world.open(mount, path) is None
        case "list":
            return name in world.on(mount, "listdir", directory)
        case "rewind":
            return name in world.worker.call("listdir", "fddir")


def look_for(world, mount, path):
    """Fill all caches with the absence of a path."""
    assert world.open(mount, path.rpartition("/")[0], descriptor="fddir") is None
    for how in ("stat", "open", "list", "rewind") * 2:
        assert not is_found(world, mount, how, path)


REPLACEMENTS = ["rename a", "rename a/b", "delete a", "delete a/b", "link"]


@pytest.mark.parametrize("seed", sampled(seeds(40), seeds(4)))
def test_every_interface_hands_a_name_over_to_a_mount(world, seed):
    rng, top, history = Random(seed), world.new_tree(), []
    mount = ["default", "write-back", "hearing"][seed % 3]
    for number in range(25):
        path = f"{top}/{rng.choice(['a', 'a/b', 'current', 'current/b'])}/file-{number}"
        look_for(world, mount, path)
        if replacement := rng.choice([*REPLACEMENTS, *[""] * 5]):
            world.replace(top, replacement)
        world.client.put(b"x", f"/{BUCKET}/{top}/source-{number}")
        resolved = world.client.realpath(f"/{BUCKET}/{path.rpartition('/')[0]}").removeprefix(f"/{BUCKET}/")
        creator, create = rng.choice([*world.creators(f"{resolved}/file-{number}", f"{top}/source-{number}").items()])
        result = create()
        assert not isinstance(result, str), f"{creator}: {result}"
        how = rng.choice(["stat", "open", "list", *([] if replacement else ["rewind"])])
        history.append((replacement, creator, how, path))
        assert is_found(world, mount, how, path), history


@pytest.mark.parametrize("replacement", REPLACEMENTS)
@pytest.mark.parametrize("call", ["open", "mkdir", "mkfifo", "link", "rename"])
def test_an_entry_is_created_in_the_directory_that_has_the_path_now(world, replacement, call):
    top = world.new_tree()
    path = f"{top}/current/b/new"
    assert world.open("default", f"{top}/source", "O_WRONLY|O_CREAT") is None
    look_for(world, "default", path)
    world.replace(top, replacement)
    if call == "open":
        assert world.open("default", path, "O_WRONLY|O_CREAT") is None
    elif call.startswith("mk"):
        assert world.on("default", call, path, more=["755"]) is None
    else:
        assert world.on("default", call, f"{top}/source", path) is None
    assert world.client.exists(f"/{BUCKET}/{path}")


def test_an_open_directory_that_was_replaced_keeps_its_own_entries(world):
    top, call = world.new_tree(), world.worker.call
    assert world.open("default", f"{top}/a", descriptor="fddir") is None
    world.client.rename(f"/{BUCKET}/{top}/a", f"/{BUCKET}/{top}/old")
    world.client.make_directory(f"/{BUCKET}/{top}/a/b/theirs", parents=True)
    for _ in range(2):
        assert call("stat", "fddir/b/theirs") == "ENOENT"
        assert call("open", "fd0", "fddir/b", "O_RDONLY") is None
        assert call("listdir", "fd0") == []
    assert call("mkdir", "fddir/b/ours", "755") is None
    assert call("open", "fd0", "fddir/b/theirs", "O_WRONLY|O_CREAT") is None
    assert [entry.path for entry in world.client.list(f"/{BUCKET}/{top}/old/b")] == ["ours", "theirs"]


@pytest.mark.parametrize("mount", ["default", "hearing"])
def test_a_file_that_replaces_a_dangling_symbolic_link_is_found(world, mount):
    top = world.new_tree()
    for number in range(10):
        path = f"{top}/name-{number}"
        world.client.symlink("missing", f"/{BUCKET}/{path}")
        assert world.open(mount, path) == "ENOENT"
        assert world.open("other", f"{top}/source", "O_WRONLY|O_CREAT", "fd1") is None
        world.worker.call("write", "fd1", 10, 0)
        world.worker.call("close", "fd1")
        assert world.on("other", "rename", f"{top}/source", path) is None
        assert world.open(mount, path) is None


def test_a_symbolic_link_in_a_replaced_tree_leads_to_its_new_target(world):
    top = world.new_tree()
    look_for(world, "default", f"{top}/current/file")
    world.client.rename(f"/{BUCKET}/{top}", f"/{BUCKET}/{top}.old")
    world.client.make_directory(f"/{BUCKET}/{top}/next", parents=True)
    world.client.symlink("next", f"/{BUCKET}/{top}/current")
    world.client.put(b"x", f"/{BUCKET}/{top}/next/file")
    assert is_found(world, "default", "open", f"{top}/current/file")


@pytest.mark.parametrize("replacing", ["default", "other"])
def test_a_symbolic_link_works_after_its_other_hard_link_was_replaced(world, replacing):
    top = world.new_tree()
    world.client.put(b"x", f"/{BUCKET}/{top}/a/file")
    assert world.on("default", "link", f"{top}/current", f"{top}/second") is None
    assert world.on(replacing, "unlink", f"{top}/second") is None
    assert world.open(replacing, f"{top}/second", "O_WRONLY|O_CREAT", "fd1") is None
    assert world.open("default", f"{top}/current/file") is None


def test_symbolic_links_work_in_an_open_directory_that_was_replaced(world):
    top, call = world.new_tree(), world.worker.call
    world.client.put(b"x", f"/{BUCKET}/{top}/a/file")
    assert world.open("default", top, descriptor="fddir") is None
    assert call("open", "fd0", "fddir/current/file", "O_RDONLY") is None
    world.client.rename(f"/{BUCKET}/{top}", f"/{BUCKET}/{top}.old")
    world.client.copy(f"/{BUCKET}/{top}.old", f"/{BUCKET}/{top}", recursive=True)
    assert call("open", "fd0", "fddir/current/file", "O_RDONLY") is None
    assert call("open", "fd0", "fddir/current", "O_RDONLY") is None
    assert call("open", "fd0", "fddir/current/new", "O_WRONLY|O_CREAT") is None
    assert world.client.exists(f"/{BUCKET}/{top}.old/a/new")


def test_a_lookup_that_revalidates_a_dentry_does_not_use_up_the_retry(counted, other):
    other.make_directory("/outer/inner", parents=True)
    outer = counted.look("outer")
    counted.ask(k.Lookup("inner"), outer)
    other.delete("/outer", recursive=True)
    other.make_directory("/outer/inner", parents=True)
    for _ in "revalidation", "lookup":
        with pytest.raises(Conflict, match="'/outer' was replaced"):
            counted.ask(k.Lookup("inner"), outer)
    assert counted.ask(k.Lookup("inner"), outer)[:8] == bytes(8), "a retry that starts in the old directory"


@pytest.mark.parametrize("requests_before", range(3))
def test_a_retry_passes_while_another_thread_finds_the_old_directory(counted, other, monkeypatch, requests_before):
    current, old = f"current-{requests_before}", f"old-{requests_before}"
    other.make_directory(f"/{current}")
    other.symlink("first", f"/{current}/link")
    link = int.from_bytes(counted.ask(k.Lookup("link"), counted.look(current))[:8], "little")
    other.rename(f"/{current}", f"/{old}")
    other.make_directory(f"/{current}")
    other.symlink("second", f"/{current}/link")
    with pytest.raises(Conflict, match="was replaced"):
        counted.ask(k.ReadLink(), link)

    status, requests = StaleRetries._status, count()

    def interleaved(self, path):
        found = status(self, path)
        if next(requests) == requests_before:
            counted.look(old)
        return found

    monkeypatch.setattr(StaleRetries, "_status", interleaved)
    assert counted.ask(k.ReadLink(), link) == b"first"


def test_a_retry_passes_after_a_restart_of_the_daemon(cluster, other):
    other.make_directory("/live")
    server = Server(cluster)
    try:
        old = server.node("live")
        other.rename("/live", "/previous")
        other.make_directory("/live/new", parents=True)
        for _ in range(2):  # only the retry passes, and not the next system call
            server = server.successor()
            with pytest.raises(Conflict, match="was replaced"):
                server.ask(k.Lookup("new"), old)
            server = server.successor()
            assert server.ask(k.Lookup("new"), old)[:8] == bytes(8)
    finally:
        server.end()


def test_mkdir_in_a_working_directory_that_was_replaced_long_ago_is_not_refused(counted, other, monkeypatch):
    monkeypatch.setattr("dfs.mount.handlers.stale_retries.INVALIDATED_WITHIN_S", 0.0)
    other.make_directory("/run")
    old = counted.look("run")
    other.rename("/run", "/run.old")
    other.make_directory("/run/logs", parents=True)
    counted.poll_feed()
    assert counted.ask(k.Lookup("logs"), old)[:8] == bytes(8)
    counted.ask(k.MakeDirectory("logs", 0o755, 0), old)
    assert other.exists("/run.old/logs")


def test_nocto_answers_from_its_cache(world):
    path = f"{world.new_tree()}/a/file"
    look_for(world, "nocto", path)
    world.client.put(b"x", f"/{BUCKET}/{path}")
    assert not is_found(world, "nocto", "stat", path)
