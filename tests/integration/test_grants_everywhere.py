"""Random grants against a naive model, through the library, the commands, fsspec, a mount and the dashboard.

Each interface logs in once, and must follow all later changes. The masters and S3 have generated tests of their own.
"""

import os
import random
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client import ClusterAccess, DfsClient
from dfs.errors import DfsError
from dfs.fsspec import DfsFileSystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.error_numbers import error_number
from dfs.paths import basename, parent
from dfs.testing.cluster import ClusterUnderTest
from tests.support.frontends.web import Visitor, running_dashboard
from tests.support.models.grants import DIRECTORIES, OWNER, RIGHTS, Person
from tests.support.mount import requests
from tests.support.mount.machine import Machine

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A key is confined to its grants")]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    settings = {"replication": "1", "fsync": "no"}
    with (
        ClusterUnderTest(tmp_path_factory.mktemp("grants"), masters=1, chunk_servers=1, settings=settings) as cluster,
        cluster.client() as admin,
        running_dashboard(cluster) as dashboard,
    ):
        yield SimpleNamespace(admin=admin, url=dashboard.url)


# Each interface raises `PermissionError` for a refusal.


def library(stack, key_file, _site):
    client = stack.enter_context(DfsClient.connect(key_file=key_file))
    return SimpleNamespace(
        names=lambda path: [it.path for it in client.list(path)],
        read=lambda path: client.read_file(path)[1],
        create=lambda path: client.put(b"new", path),
        move=client.rename,
        delete=client.delete,
    )


def commands(_stack, key_file, _site):
    def run(*arguments):
        environ = {"DFS_KEY_FILE": str(key_file), "DFS_SETTINGS": str(key_file.with_name("metadata.json"))}
        with closing(Cli(environ=environ)) as context:
            result = CliRunner().invoke(cli, arguments, b"new", obj=context, catch_exceptions=False)
        if result.exit_code:
            assert "access key" in result.stderr
            raise PermissionError(result.stderr)
        return result.stdout_bytes

    return SimpleNamespace(
        names=lambda path: run("ls", path).decode().split(),
        read=lambda path: run("cat", path),
        create=lambda path: run("put", "-", path),
        move=lambda source, target: run("mv", source, target),
        delete=lambda path: run("rm", path),
    )


def fsspec(stack, key_file, _site):
    fs = DfsFileSystem(key_file=str(key_file), skip_instance_cache=True)
    stack.callback(fs.client.close)
    return SimpleNamespace(
        names=lambda path: [*map(basename, fs.ls(path, detail=False))],
        read=fs.cat_file,
        create=lambda path: fs.pipe_file(path, b"new"),
        move=fs.mv,
        delete=fs.rm_file,
    )


def dashboard(_stack, key_file, site):
    visitor = Visitor(site.url)
    visitor.log_in(key_file=key_file.read_text())

    def send(method, route, path, body=None, **query):
        reply = visitor.send(method, f"/api/{route}", body, path=path, **query)
        if reply.status == 403:
            raise PermissionError(reply.body)
        assert reply.status == 200, reply.body
        return reply

    return SimpleNamespace(
        names=lambda path: [it["name"] for it in send("GET", "list", path).json["entries"]],
        read=lambda path: send("GET", "file", path).body,
        create=lambda path: send("PUT", "file", path, b"new"),
        move=lambda source, target: send("POST", "move", source, directory=parent(target)),
        delete=lambda path: send("POST", "delete", path),
    )


def mount(stack, key_file, _site):
    machine = Machine(SimpleNamespace(access=lambda: ClusterAccess.from_key_file(key_file)))
    stack.callback(machine.end)

    def ask(body, node):
        try:
            return machine.ask(body, node)
        except (DfsError, OSError) as error:
            raise OSError(error_number(error), str(error)) from error

    def find(path):
        if not (node := k.ROOT if path == "/" else k.node_of(ask(k.Lookup(basename(path)), find(parent(path))))):
            raise PermissionError("a name outside the grants seems not to exist")
        return node

    def names(path):
        handle = int.from_bytes(ask(k.OpenDirectory(0), node := find(path))[:8], "little")
        return [name for name, _ in requests.names(ask(k.ReadDirectory(handle, 0, 65536, True), node))][2:]

    def read(path):
        handle = int.from_bytes(ask(k.Open(os.O_RDONLY), node := find(path))[:8], "little")
        try:
            return ask(k.Read(handle, 0, 100), node)
        finally:
            machine.close(handle)

    def create(path):
        answer = ask(k.Create(basename(path), os.O_WRONLY | os.O_EXCL, 0o100644, 0), find(parent(path)))
        machine.write(handle := int.from_bytes(answer[-16:-8], "little"), b"new")
        machine.close(handle)

    def change(path, body):
        find(path)  # as the kernel does first
        ask(body, find(parent(path)))

    return SimpleNamespace(
        names=names,
        read=read,
        create=create,
        move=lambda source, target: change(source, k.Rename(basename(source), find(parent(target)), "new", 0)),
        delete=lambda path: change(path, k.Unlink(basename(path))),
        catch_up=machine.filesystem._feed.catch_up,
    )


def outcome(operation, *paths):
    """Return the result of an operation in a list, or an empty list if it is refused."""
    try:
        return [operation(*(f"/{path}" for path in paths))]
    except PermissionError:
        return []


@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize("connect", [library, commands, fsspec, dashboard, mount])
def test_random_grants_match_a_naive_model(site, tmp_path, connect, seed):
    rand, admin, top = random.Random(f"{connect.__name__}{seed}"), site.admin, f"{connect.__name__}{seed}"
    directories = [f"{top}/{it}" for it in DIRECTORIES]
    admin.put_many({f"/{it}/z": b"old" for it in (top, *directories)}, parents=True)
    person = Person(admin, rand.choice(directories), rand.choice(RIGHTS))
    person.grant(f"{top}-home", OWNER)  # a mount needs the rights read and list somewhere
    person.key_file.write(key_file := tmp_path / "key")

    def usable(path):
        return person.rights(path) if connect is not mount or "list" in person.rights(path) else set()

    with ExitStack() as stack:
        user = connect(stack, key_file, site)
        catch_up = getattr(user, "catch_up", lambda: None)
        for _ in range(4):
            person.change_grants(rand, directories)
            for directory in top, *directories:
                catch_up()
                rights, new, other = usable(directory), f"{directory}/new", rand.choice([*person.grants])
                children = person.subdirectories(directory, directories)
                listed = [[*map(basename, children), *"z" * ("list" in rights)]] if children is not None else []
                state = directory, person.grants
                assert outcome(user.names, directory) == listed, state
                assert outcome(user.read, f"{directory}/z") == [b"old"] * ("read" in rights), state
                assert bool(outcome(user.create, new)) == admin.exists(f"/{new}") == ("append" in rights), state
                if "append" not in rights:
                    admin.put(b"new", f"/{new}")
                    catch_up()
                may_move = "write" in rights and "write" in usable(other) and person.rights(other) <= rights
                if other != directory:
                    assert bool(outcome(user.move, new, f"{other}/new")) == may_move, (*state, other)
                    new = f"{other if may_move else directory}/new"
                assert admin.read_file(f"/{new}")[1] == b"new"
                assert bool(outcome(user.delete, new)) == (not admin.exists(f"/{new}")) == ("write" in rights), state
                if "write" not in rights:
                    admin.delete(f"/{new}")
