"""The commands, the library and fsspec with a key that has several grants, and a key file from before them."""

import itertools
import json
import shlex
from contextlib import chdir

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.cli.operands import REMOTE
from dfs.client import DfsClient
from dfs.client.write.chunks import ChunkNotWritten, ChunkWriter
from dfs.csi.node_key import RIGHTS, key_text
from dfs.errors import AccessDenied, ConfigError, TokenExpired
from dfs.fsspec import DfsFileSystem
from dfs.net.key_file import KeyFile
from tests.support.in_process.site import new_site

pytestmark = pytest.mark.long

FILES = "/home/ada/d/f", "/p/atlas/d/f", "/p/docs/d/f"
HIDDEN = "/home/hidden/d/f", "/p/hidden/d/f"


class User:
    """A terminal with its own settings and no cluster secret."""

    def __init__(self, folder):
        self.folder, self.environ = folder, {"DFS_SETTINGS": str(folder / "metadata.json")}

    def __call__(self, line, code=0, *, is_noted=False):
        context = Cli(environ=self.environ)
        with chdir(self.folder):
            result = CliRunner().invoke(cli, shlex.split(line), obj=context, catch_exceptions=False)
        context.close()
        assert result.exit_code == code, (line, result.output)
        assert "hidden" in line or "hidden" not in result.output
        return result.stderr if code or is_noted else result.stdout

    def paths(self, line, field="path"):
        return [entry[field] for entry in json.loads(self(f"{line} --json"))]

    def client(self):
        return DfsClient.connect(key_file=self.folder / "ada.key")


@pytest.fixture
def admin(tmp_path):
    with new_site(tmp_path) as site:
        yield site


@pytest.fixture
def ada(admin):
    for path in *FILES, *HIDDEN:
        admin.client.put(b"data", path, parents=True)
    admin.run("dfs key create ada --path /home/ada --rights read,list,write --owner 7:8 -o ada.key")
    user = User(admin.folder)
    user("login ada.key")
    admin.run(
        "dfs key grant ada /p/atlas --rights read,list,write --group 100",
        "dfs key grant ada /p/docs --rights read,list",
    )
    return user


def test_the_grant_command_checks_its_options_and_all_grants_are_shown(admin, ada):
    for options in "", "--remove --rights read", "--remove --group 1", "--rights reed":
        admin.run(f"dfs key grant ada /p/docs {options}", code=2)
    assert "7:8+100" in admin.run("dfs key ls").stdout
    for line in "doctor", "login ada.key":
        assert all(path in ada(line) for path in ("/home/ada", "/p/atlas", "/p/docs")), line
    assert "+100" not in admin.run("dfs key grant ada /p/atlas --rights read --group ''", "dfs key ls").stdout
    nested = "dfs key grant ada /p/docs/d --rights write", "dfs key grant ada /p/docs/d --remove"
    assert "/p/docs still covers" in admin.run(*nested).stderr


def test_one_login_navigates_and_transfers_in_all_grants(ada):
    for directory, names in ("/", "home p"), ("p", "atlas docs"), ("atlas", "d"), ("-", "atlas docs"):
        ada(f"cd {directory}")
        assert ada("ls").split() == names.split()
    context = Cli(environ=ada.environ)
    assert [it.value for it in REMOTE._candidates(context, "")] == ["atlas/", "docs/"]
    context.close()
    assert ada.paths("ls /*/*/d/f") == [*FILES]
    assert ada.paths("ls /*/atlas/*/f") == ["/p/atlas/d/f"]
    assert "dfs doctor" in ada("rm -f /p/hidden/*", 1)
    assert ada("find / -type f").split() == [*FILES]
    assert ada("du -s /").split()[0] == "12"
    assert "3 files" in ada("df")
    assert "3 files" in ada("status")
    assert all(path in ada("fsck --files") for path in FILES)
    for line in "stat /p", "count -q /p", "tree /", "mkdir -p /p /p/atlas/x/y", "get -r / got", "sync -a dfs:/ synced":
        ada(line)
    assert "exists" in ada("mkdir /p", 1)
    for copy in ada.folder / "got", ada.folder / "synced":
        assert sorted(f"/{it.relative_to(copy)}" for it in copy.rglob("f")) == [*FILES]
    (ada.folder / "up/atlas").mkdir(parents=True)
    (ada.folder / "up/atlas/new").write_text("new")
    for line in "sync up dfs:/p", "cp docs/d/f atlas/copy", "mv atlas/copy atlas/new /home/ada", "cd":
        ada(line)
    assert ada("ls").split() == ["copy", "d", "new"]


def test_listings_of_settings_cover_all_grants(admin, ada):
    for path in "/home/ada", "/p/atlas", "/p/hidden":
        admin.run(f"dfs quota set {path} --names 99", f"dfs snapshot create {path} s")
        admin.run(f"dfs snapshot schedule set {path} --daily 1")
    ada("rm /home/ada/d/f /p/atlas/d/f")
    admin.run("dfs key grant ada /gone --rights list", "dfs rmdir /gone", "dfs key grant ada /drop --rights append")
    both = ["/home/ada", "/p/atlas"]
    assert ada.paths("quota ls") == both
    assert [*ada.paths("quota ls -e /home"), *ada.paths("quota ls -e /p")] == both
    assert ada.paths("snapshot schedule ls", "directory") == both
    assert sorted({*ada.paths("snapshot ls", "directory")}) == both
    assert {*ada.paths("trash ls")} >= {*FILES[:2]}
    assert ada.paths("quota ls /p") == ["/p/atlas"]
    assert "/p/atlas@s" in ada("versions ls /p/atlas/d/f")
    admin.run("dfs versions set /home/ada --keep 1d", "dfs versions set /p --keep 1d")
    assert [it["path"] for it in json.loads(ada("versions ls --json"))["directories"]] == [*both, "/p/docs"]
    assert FILES[2] in ada("versions ls -r")


def test_a_grant_without_the_list_right_affects_only_itself(admin, ada):
    admin.run("dfs key grant ada /p/drop --rights append")
    (ada.folder / "up").mkdir()
    (ada.folder / "up/f").write_text("new")
    assert "/p/drop" in ada("sync -a dfs:/ synced", 1)
    assert len([*(ada.folder / "synced").rglob("f")]) == 3
    assert "'/p/drop' is omitted" in ada("fsck", 1)
    assert "'/p/drop' is omitted" in ada("quota ls --effective /p", 1)
    assert "is healthy" in ada("fsck /p/atlas")
    admin.run("dfs key grant ada /p/log --rights list,append")
    ada("sync -a up dfs:/p/log")
    assert ada.paths("ls /*/a*/*/f") == [*FILES[:2]]
    with ada.client() as client:
        with pytest.raises(AccessDenied):
            client.watch("/p/drop")
        events = client.watch("/", initial=True)
        assert sorted(it.path for it in itertools.islice(events, 4)) == [*FILES, "/p/log/f"]
        admin.client.put(b"", "/p/drop/unseen")
        admin.client.put(b"", "/p/docs/new")
        assert next(events).path == "/p/docs/new"


def test_a_watch_ends_with_its_grant_and_reports_no_removals(admin, ada):
    with ada.client() as client:
        kept, ended = client.watch("/p/atlas"), client.watch("/p/docs")
        admin.client.put(b"", "/p/docs/d/f", overwrite=True)
        admin.run("dfs key grant ada /p/docs --remove")
        with pytest.raises(AccessDenied):
            next(ended)
        client.put(b"", "/p/atlas/new")
        assert next(kept).path == "/p/atlas/new"


@pytest.mark.parametrize("removed", ["/p/atlas", "/p/docs"])
def test_an_upload_ends_early_only_with_its_own_grant(admin, ada, monkeypatch, removed):
    write, attempts = ChunkWriter.write, []

    def expiring(writer, *arguments):
        attempts.append(arguments)
        if len(attempts) == 1:
            admin.client.keys.remove_grant("ada", removed)
            raise ChunkNotWritten(TokenExpired("the key has lost rights"), ())
        return write(writer, *arguments)

    monkeypatch.setattr(ChunkWriter, "write", expiring)
    (ada.folder / "big").write_bytes(b"x" * 200_000)
    ada("put big /p/atlas", code=int(removed == "/p/atlas"))
    assert (len(attempts) > 1) == admin.client.exists("/p/atlas/big") == (removed != "/p/atlas")


def test_relative_paths_never_move_to_another_directory(admin, ada):
    script = User(admin.folder)
    script.environ = {"DFS_SETTINGS": str(admin.folder / "script.json"), "DFS_KEY_FILE": str(admin.folder / "ada.key")}
    assert script("pwd") == "/home/ada\n"
    script("config cwd /p/atlas")
    assert script("pwd") == "/p/atlas\n"
    admin.run("dfs key create bob --path /home/bob --rights list -o bob.key")
    assert script("--key-file bob.key pwd") == "/home/bob\n"

    admin.run("dfs key grant ada /home/ada --remove")
    assert "`dfs cd`" in ada("rm -r d", 1)
    assert ada.paths("quota ls") == []
    ada("cd")
    assert ada("pwd") == ada("config cwd") == "/p/atlas\n"
    assert KeyFile.load(ada.folder / ada("config key_file").strip()).root == "/p/atlas", "the default of `dfs mount`"


def test_fsspec_passes_through_ancestors(ada):
    fs = DfsFileSystem(key_file=str(ada.folder / "ada.key"), skip_instance_cache=True)
    try:
        for path in "/", "/p", "/p/atlas", "/p/atlas/x/y":
            fs.makedirs(path, exist_ok=True)
        with pytest.raises(FileExistsError):
            fs.makedirs("/p")
        assert fs.find("/") == fs.expand_path("/*/*/d/f") == [*FILES]
        assert fs.glob("/*/docs/*/f") == [FILES[2]]
        with pytest.raises(PermissionError):
            fs.exists("/p/hidden")
    finally:
        fs.client.close()


def test_the_key_of_the_csi_driver_needs_its_rights_in_the_root(admin):
    key_text(admin.client, "/volumes")
    (name,) = (key.name for key in admin.client.keys.list())
    admin.run(f"dfs key grant {name} /other --rights read", f"dfs key grant {name} /volumes --remove")
    admin.run(f"dfs key grant {name} /volumes --rights read")
    with pytest.raises(ConfigError, match="lacks rights"):
        key_text(admin.client, "/volumes")
    admin.run(f"dfs key grant {name} /volumes --rights {RIGHTS}")
    assert KeyFile.parse(key_text(admin.client, "/volumes").encode(), "").root == "/volumes"
