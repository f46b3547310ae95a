"""The client behaves alike on Linux, on a simulated macOS and, with `make windows`, on Windows under Wine.

The cluster runs on Linux and requires TLS. The user has an access key, unless a test needs the secret.
`make test-client` instead tests the wheel on the system that runs pytest, against a cluster in the process of pytest.
"""

import json
import os
import random
import shutil
import signal
import stat
import subprocess
from contextlib import nullcontext, suppress
from pathlib import Path

import pytest

from dfs.cli.registry import NEED_LINUX, NEED_UNIX
from dfs.config import MIB
from dfs.system.files import Sync, publish_file
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.frontends.client_systems import (
    IS_NATIVE,
    PORTABLE_NAMES,
    THIS_SYSTEM,
    WINDOWS_VARIABLE,
    Pc,
    wine_server,
)

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
SYSTEMS = ["windows"] if WINDOWS_VARIABLE in os.environ else ["macos", pytest.param("linux", marks=pytest.mark.full)]
SYSTEMS = [THIS_SYSTEM] if IS_NATIVE else SYSTEMS
on_windows = pytest.mark.skipif(SYSTEMS != ["windows"], reason="it needs Windows; run `make windows`")
with_daemons = pytest.mark.skipif(IS_NATIVE, reason="it needs server processes, and this cluster is in memory")
TRAPS = b"line\nline\r\n\x1a\x00\xff\r"  # what a text mode would change or stop at
LARGE = TRAPS + random.Random(1).randbytes(3 * MIB)
TREE = {"empty": b"", "small": TRAPS, "large": LARGE, "Grüße/日本語 🙂.txt": TRAPS, "a/b/%PATH% ~ [1]": b"odd"}


@pytest.fixture(scope="module", autouse=True)
def _wine():
    with wine_server(Path(os.environ[WINDOWS_VARIABLE])) if WINDOWS_VARIABLE in os.environ else nullcontext():
        yield


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    if IS_NATIVE:
        yield request.getfixturevalue("memory_cluster")
        return
    settings = {"encrypt": "yes", "replication": "1"}
    with ClusterUnderTest(tmp_path_factory.mktemp("systems"), masters=1, chunk_servers=1, settings=settings) as running:
        yield running


@pytest.fixture(scope="module")
def key(cluster):
    return create_key(cluster)


@pytest.fixture(params=SYSTEMS)
def pc(request, tmp_path):
    (tmp_path / "pc").mkdir()
    return Pc(request.param, tmp_path / "pc")


@pytest.fixture
def remote(cluster, key, pc):
    """A Linux client. The PC uses the key, and its current directory is the empty /home/t."""
    publish_file(pc.home / "key", key, Sync.NONE)
    (pc.home / "metadata.json").write_text(json.dumps({"cwd": "/home/t", "key_file": pc.path(pc.home / "key")}))
    with cluster.client() as client:
        client.make_directory("/home/t")
        yield client
        client.rename("/home/t", f"/home/{pc.home.parent.name}")


def create_key(cluster: ClusterUnderTest) -> bytes:
    with cluster.client() as client:
        return client.keys.key_file(client.keys.create("pc", "/home", "read,list,write")).to_text().encode()


def write_tree(root: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content)


def read_tree(root: Path) -> dict[str, bytes]:
    return {path.relative_to(root).as_posix(): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def test_basic_commands(pc, key):
    write_tree(pc.home, {"downloaded.key": key, "large": LARGE, "ü.txt": TRAPS})
    pc.dfs("login downloaded.key")
    pc.dfs("mkdir 日本")
    pc.dfs("cd 日本")
    assert pc.dfs("pwd").decode() == "/home/日本\n"
    pc.dfs("put large ü.txt .")
    pc.dfs("append ü.txt ü.txt")
    assert pc.dfs("ls").decode() == "large\nü.txt\n"
    assert "── ü.txt\n" in pc.dfs("tree").decode()
    (pc.home / "back").mkdir()
    pc.dfs("get large ü.txt back")
    assert read_tree(pc.home / "back") == {"large": LARGE, "ü.txt": TRAPS * 2}
    pc.dfs("rm -r /home/日本")
    pc.dfs("ls /home/日本", code=3)


def test_trees_are_identical_after_a_round_trip(pc, remote):
    write_tree(pc.home / "tree", TREE)
    pc.dfs("put -r tree put")
    pc.dfs("get -r put got")
    pc.dfs("sync tree dfs:/home/t/synced")
    pc.dfs("sync dfs:/home/t/synced synced")
    assert read_tree(pc.home / "got") == read_tree(pc.home / "synced") == TREE
    assert {name: remote.read_file(f"/home/t/synced/{name}")[1] for name in TREE} == TREE


@pytest.mark.full
def test_sync_transfers_only_changes(pc, remote):
    many = {f"many/{number}": b"%d\n" % number for number in range(300)}
    write_tree(pc.home / "tree", TREE | many)
    up, down = "sync -a -v --delete tree dfs:/home/t/tree", "sync -a -v --delete dfs:/home/t/tree back"
    for line in (up, down):
        assert b"small" in pc.dfs(line)
        assert b"small" not in pc.dfs(line)
    (pc.home / "tree" / "large").write_bytes(LARGE[1:])
    shutil.rmtree(pc.home / "tree" / "many")
    for line in (up, down):
        pc.dfs(line)
    assert read_tree(pc.home / "back") == read_tree(pc.home / "tree")
    assert not remote.stat("/home/t/tree/small").mode & stat.S_IWOTH


def test_library_and_fsspec(pc, remote):
    (pc.home / "large").write_bytes(LARGE)
    pc.program("""
from contextlib import nullcontext, suppress
from pathlib import Path
import fsspec
from dfs.client import DfsClient

data = Path("large").read_bytes()
with DfsClient.connect() as client:
    client.put(Path("large"), "/home/t/put")
    with client.open("/home/t/written", "wb") as file:
        file.write(data)
    client.get("/home/t/written", Path("got"))
    client.append_record("/home/t/log", data[:20])
with fsspec.open("dfs:///home/t/put") as source, fsspec.open("dfs:///home/t/copy", "wb") as target:
    target.write(source.read())
fsspec.filesystem("dfs").get("/home/t/copy", "copy")
fsspec.filesystem("dfs").put("copy", "/home/t/last")
""")
    assert (pc.home / "got").read_bytes() == remote.read_file("/home/t/last")[1] == LARGE
    assert remote.read_file("/home/t/log")[1] == LARGE[:20]


@pytest.mark.full
def test_pipes_carry_bytes_unchanged(pc, remote):
    pc.dfs("put - piped", stdin=LARGE)
    pc.dfs("append - piped", stdin=TRAPS)
    assert remote.read_file("/home/t/piped")[1] == pc.dfs("cat piped") == pc.dfs("get piped -") == LARGE + TRAPS
    assert pc.dfs(f"tail -c {len(TRAPS)} piped") == TRAPS
    with pc.start(*pc.command, "cat", "piped") as process:
        process.stdout.read(1)
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 141)


@pytest.mark.full
def test_replaced_files_keep_their_modes(pc, remote):
    files = {"private": (b"small", 0o600), "script": (LARGE, 0o750)}
    for name, (content, mode) in files.items():
        remote.put(content, f"/home/t/tree/{name}", parents=True)
        remote.chmod(f"/home/t/tree/{name}", mode)
    pc.dfs("sync dfs:/home/t/tree tree")
    for number, line in enumerate(("sync tree dfs:/home/t/tree", "sync -a tree dfs:/home/t/tree"), 1):
        write_tree(pc.home / "tree", {name: content + bytes(number) for name, (content, _) in files.items()})
        pc.dfs(line)
        for name, (content, mode) in files.items():
            status = remote.stat(f"/home/t/tree/{name}")
            assert (status.size, stat.S_IMODE(status.mode)) == (len(content) + number, mode)


@pytest.mark.full
def test_remote_arguments_are_not_expanded_locally(pc, remote):
    write_tree(pc.home, {"a.txt": b"", "b.txt": b""})
    pc.dfs("mkdir %PATH% $PATH ./~")
    remote.put(b"x", "/home/t/c.txt")
    assert pc.dfs("cat *.txt") == b"x"
    assert pc.dfs("ls").split() == [b"$PATH", b"%PATH%", b"c.txt", b"~"]
    if pc.system == "windows":  # its shells leave wildcards to the program
        pc.dfs("put *.txt %PATH%")
        assert pc.dfs("ls %PATH%") == b"a.txt\nb.txt\n"


@pytest.mark.full
@pytest.mark.parametrize("line", ["get -r tree out/in", "sync dfs:/home/t/tree out/in"])
def test_hostile_names_stay_in_the_target_and_apart(pc, remote, line):
    names = ["C:x", "..\\up", "a\\b", "CON", "nul.txt", "dot", "dot.", "space ", "x:stream", "twin", "TWIN", "good"]
    for name in names:
        remote.put(name.encode(), f"/home/t/tree/{name}", parents=True)
    (pc.home / "out").mkdir()
    ignores_case = pc.system == "windows" or (pc.home / "OUT").exists()
    said = pc.dfs(line, code=int(ignores_case))
    stored = read_tree(pc.home / "out")
    assert all(path == f"in/{content.decode()}" for path, content in stored.items())
    assert len(stored) == (3 if pc.system == "windows" else len(names) - ignores_case)
    assert pc.system != "windows" or all(name in said for name in (b"C:x", b"CON", b"dot."))
    pc.dfs("sync --delete out/in dfs:/home/t/tree")
    assert [remote.read_file(f"/home/t/tree/{name}")[1].decode() for name in names] == names


@on_windows
@pytest.mark.full
def test_windows_filters_match_or_are_refused(pc, remote):
    files = {"src/main.c": b"code", "src/private/notes": b"private", "node_modules/x": b"", "B.TMP": b""}
    write_tree(pc.home / "tree", files)
    (pc.home / "patterns").write_text("node_modules\\\n*.tmp\n")
    filters = r"--exclude 'src\Private' --exclude-from patterns"
    pc.dfs(f"put -r {filters} tree tree")
    assert pc.dfs("find tree -type f") == b"tree/src/main.c\n"
    pc.dfs(f"sync --delete {filters} dfs:/home/t/tree tree")
    (pc.home / "patterns").write_text("*.tmp\nC:\\tree\\src\n")
    said = pc.dfs("sync --delete --exclude-from patterns dfs:/home/t/tree tree", code=2)
    assert rb"line 2: the pattern 'C:\tree\src' matches nothing" in said
    for line in ("sync --delete dfs:/home/t/tree tree --exclude", "get -r tree --include", "find -name"):
        assert b"contains its quotes" in pc.dfs(f"""{line} "'*.c'" """, code=2)
    assert read_tree(pc.home / "tree") == files


@on_windows
@pytest.mark.full
def test_windows_expands_the_home_directory_in_local_paths_only(pc, remote, key):
    write_tree(pc.home, {"user/tree/file": b"x", "user/tree/skipped": b"", "user/patterns": b"skipped", "~$a": b"a"})
    (pc.home / "user" / "key").write_bytes(key)
    start = f"import os; os.environ['USERPROFILE'] = {pc.path(pc.home / 'user')!r}"  # Wine sets it for each process
    pc.command = [*pc.python, "-c", f"{start}; from dfs.cli.main import main; main()"]
    pc.dfs(r"put -r --preserve --exclude-from '~\patterns' '~\tree' ~")
    pc.dfs("put ~$a")
    pc.dfs(r"get ~/file '~\got'")
    pc.dfs("get ~/file ~")
    pc.dfs(r"sync --delete --force --backup-dir '~\old' dfs:~ ~/tree")
    pc.dfs(r"login '~\key'")
    assert sorted(read_tree(pc.home / "user")) == ["file", "got", "key", "old/skipped", "patterns", "tree/file"]
    assert [entry.path for entry in remote.list("/home/t")] == ["~", "~$a"]
    assert pc.path(pc.home / "user" / "missing.ini").encode() in pc.dfs(r"--config '~\missing.ini' ls", code=6)
    assert not (pc.home / "~").exists()


@on_windows
@pytest.mark.full
def test_windows_explains_a_backslash_before_a_closing_quote(pc, remote):
    for line in (r"""put -r 'C:\My Docs" docs'""", r"""sync 'C:\My Docs" dfs:docs'"""):
        assert b"""'C:\\My Docs" d""" in (said := pc.dfs(line, code=2))
        assert b"remove that backslash" in said


# Wine accepts long paths and cannot create links, so this program refuses the former and records the latter.
STRICT_WINDOWS = r"""
import io, os
def limited(function):
    def call(*arguments, **options):
        for path in (os.fsdecode(one) for one in arguments if isinstance(one, str | bytes | os.PathLike)):
            if "/" in path if path.startswith("\\\\?\\") else len(os.path.abspath(path)) >= 260:
                raise OSError(f"Windows would refuse {path} in {function}")
        return function(*arguments, **options)
    return call
from dfs.system import windows
windows.open_file = limited(windows.open_file)
for name in "stat lstat scandir listdir mkdir rmdir unlink rename replace link chmod utime access".split():
    setattr(os, name, limited(getattr(os, name)))
for name in "exists lexists isdir isfile islink".split():
    setattr(os.path, name, limited(getattr(os.path, name)))
io.open = limited(io.open)
os.symlink = lambda _, path, target_is_directory: path.write_text(str(target_is_directory))
from dfs.cli.main import main
main()
"""


@on_windows
@pytest.mark.full
def test_windows_transfers_long_paths_and_shows_them_as_typed(pc, remote):
    """The operands are short, because Wine 8 fails to resolve an existing directory with a long path."""
    pc.command = [*pc.python, "-c", STRICT_WINDOWS]
    deep = "/".join(["d" * 90] * 3)
    files = {f"{deep}/small": TRAPS, f"{deep}/large": LARGE, "n" * 240: b"name"}
    write_tree(pc.home / "tree", files)
    pc.dfs("put -r tree put")
    assert f"got/{deep}/large\n".replace("/", "\\\\").encode() in pc.dfs("get -r -p -v put got")
    assert f"'got\\{'n' * 240}' ".encode() in pc.dfs(f"get put/{'n' * 240} got", code=1)
    pc.dfs(f"put tree/{deep}/large single")
    pc.dfs("sync -a tree dfs:synced")
    pc.dfs("sync -a dfs:synced synced")
    assert read_tree(pc.home / "got") == read_tree(pc.home / "synced") == files
    pc.dfs(f"rm -r synced/{'d' * 90}")
    pc.dfs(f"sync --delete --backup-dir {'b' * 230} dfs:synced synced")
    assert {name.removeprefix("b" * 230 + "/"): data for name, data in read_tree(pc.home / "synced").items()} == files
    assert not (pc.home / "synced" / ("d" * 90)).exists()


@on_windows
@pytest.mark.full
def test_windows_link_made_before_its_directory_is_a_directory_link(pc, remote):
    pc.command = [*pc.python, "-c", STRICT_WINDOWS]
    remote.put(b"", "/home/t/tree/z/file", parents=True)
    for name, target in (("a", "z"), ("b", "z/file"), ("c", "missing"), ("d", "/outside")):
        remote.symlink(target, f"/home/t/tree/{name}")
    for line in ("get -r tree got", "sync dfs:tree synced"):
        pc.dfs(line)
        kinds = [(pc.home / line.split()[-1] / name).read_text() for name in "abcd"]
        assert kinds == ["True", "False", "False", "False"]


@on_windows
@pytest.mark.full
def test_windows_rename_waits_for_a_scanner(pc):
    pc.program("""
import time
from pathlib import Path
from dfs.system.descriptors import replace
from dfs.system.new_files import name_if_absent

for rename, target in ((replace, "a"), (replace, "a"), (name_if_absent, "b")):
    scanner = open("new", "w")  # it does not share the right to delete
    time.sleep = lambda _: scanner.close()
    rename(Path("new"), Path(target))
    assert scanner.closed
time.sleep = lambda _: None
with open("new", "w"):
    try:
        replace("new", "absent")
    except PermissionError:
        Path("denied").touch()
""")
    assert sorted(read_tree(pc.home)) == ["a", "b", "denied", "new"]


@pytest.mark.full
def test_attributes_have_safe_values(pc, remote):
    write_tree(pc.home, {"tree/file": b"x"})
    pc.dfs("put -r -p tree tree")
    for path, mode in (("/home/t/tree", 0o755), ("/home/t/tree/file", 0o644)):
        status = remote.stat(path)
        assert (status.mode & 0o777, status.uid) == (mode, 65534 if pc.system == "windows" else os.getuid())
    remote.chmod("/home/t/tree/file", 0o444)
    for line in ("get -p tree/file file", "get -f -p tree/file file", "sync -a dfs:/home/t/tree back"):
        pc.dfs(line)
    remote.put(LARGE, "/home/t/tree/file", overwrite=True)
    remote.utime("/home/t/tree/file", (0, -1e9))
    for line in ("get -f tree/file file", "sync -a dfs:/home/t/tree back"):
        pc.dfs(line)
    assert (pc.home / "file").read_bytes() == (pc.home / "back" / "file").read_bytes() == LARGE
    assert b"1938-04-2" in pc.dfs("ls -l tree")
    assert b"1938-04-24" in pc.dfs("stat --json tree/file")


@pytest.mark.full
def test_key_files_are_private(pc, key):
    pc.dfs("login -", stdin=key)
    (saved,) = pc.home.glob("metadata.keys/*")
    if pc.system == "windows" and not pc.is_wine:
        pc.dfs("ls")
        pc.run("icacls", str(saved), "/grant", "*S-1-1-0:R")  # Everyone
    else:
        assert not saved.stat().st_mode & (0o007 if pc.is_wine else 0o077)  # Wine maps SYSTEM to the group
        saved.chmod(0o644)  # Wine presents this as an ACL that admits Everyone
    assert (b"run: icacls" if pc.system == "windows" else b"run: chmod 6") in pc.dfs("ls", code=6)
    pc.dfs("logout")
    assert not saved.exists()


def test_system_has_the_portable_names_and_its_usual_settings_directory(pc):
    program = """
import json, sys
from dfs.client.settings import settings_path
names = json.loads(sys.argv[1])
print([name for module in names for name in names[module].split() if not hasattr(__import__(module), name)])
print(settings_path({}).as_posix())
"""
    missing, path = pc.program(program, json.dumps(PORTABLE_NAMES)).decode().splitlines()
    directory = {"linux": ".config", "macos": "Library/Application Support", "windows": "AppData/Local"}[pc.system]
    assert (missing, path.endswith(f"/{directory}/dfs/metadata.json")) == ("[]", True), path


def test_every_command_has_help(pc):
    program = """
import click
from dfs.cli.group import cli
def visit(command, context):
    assert command.get_help(context)
    for name in command.list_commands(context) if isinstance(command, click.Group) else ():
        visit(below := command.get_command(context, name), click.Context(below, context, name))
visit(cli, click.Context(cli))
"""
    pc.program(program)
    assert b"dfs put" in pc.dfs("help tutorial")


@pytest.mark.skipif(SYSTEMS == ["linux"], reason="it needs another system than Linux")
@pytest.mark.parametrize("names", [["up"], pytest.param(sorted(NEED_LINUX), marks=pytest.mark.full)], ids=len)
@pytest.mark.parametrize("pc", SYSTEMS[:1], indirect=True)
def test_commands_that_need_linux_say_so_and_start_nothing(pc, names, isolated_home):
    operands = {"mount": "x", "umount": "x", "master": "--name m", "chunk": "--name c", "serve": "x"}
    operands |= {"admin import": "x", "chaos report": ".", "init": "--masters a --chunk-servers a"}
    for name in [*names, *(NEED_UNIX if pc.system == "windows" and len(names) > 1 else ())]:
        (line,) = pc.dfs(f"{name} {operands.get(name, '')}", code=1).decode().splitlines()
        assert line.startswith(f"dfs: {name}: this command needs Linux")
    assert not [*pc.home.iterdir(), *isolated_home.iterdir()]


@with_daemons
@pytest.mark.full
def test_other_commands_work_with_the_secret(pc, cluster):
    pc.environ["DFS_CONFIG"] = pc.path(cluster.config_path)
    write_tree(pc.home, {"large": LARGE, "small": TRAPS})
    lines = """
        mkdir /other; cd /other; put large small .; ls -lR; find . -name s*; stat small; du -h; df -h; count .;
        test -f small; checksum --sha256 large; setfattr -n user.a -v b small; getfattr small; head small;
        cp small copy; mv copy moved; touch new; chmod 600 new; chown 5:6 new; chgrp 7 new; ln -s small link;
        truncate -s 9 new; concat new moved; compact new; setrep 1 new; erasure ls; quota ls;
        snapshot create /other one; snapshot ls; rm new; trash ls; undelete new; mkdir d; rmdir d;
        getmerge small large merged; moveFromLocal merged .; append --lines small log; status; fsck --verify /other;
        explain large; key ls; secret status; key create other --path /other --rights read,list -o new.key;
        --key-file new.key ls /other; key revoke other; admin masters; admin checkpoint; admin backup;
        admin backup --list; admin backup --verify; admin report; admin export export.json;
        admin settings save site.json; admin settings apply site.json; admin delegations; config; completion bash;
        version; help sync; --help; snapshot rm /other one; cd /; rm -r /other
    """
    for line in lines.split(";"):
        pc.dfs(line.replace("create other", f"create {pc.system}").replace("revoke other", f"revoke {pc.system}"))
    assert not list(pc.home.glob("tmp*"))
    child = ["cmd", "/c", "exit 7"] if pc.system == "windows" else ["sh", "-c", "exit 7"]
    pc.run(*pc.command, "lock", "/lock", "--", *child, code=7)
    with pc.start(*pc.command, "doctor") as doctor:  # its verdict depends on this machine
        report, errors = doctor.communicate()
    assert (b" OK, " in report, errors) == (True, b"")


KILLED_IN_A_STEP = """
import os, sys, dfs.client.write.pace
from dfs.cli.main import main
from dfs.sync.transfer import Transfer
dfs.client.write.pace.STEP_S, limit, sizes = 0.0, int(sys.argv.pop(1)), []
Transfer.advance = lambda _, size: sizes.append(size) or sum(sizes) <= limit or os._exit(9)
main()
"""


def test_killed_transfers_resume(pc, remote):
    write_tree(pc.home, {"up/large": 4 * LARGE, "down/large": b"old"})
    for line in ("put up/large large", "get -pf large down/large"):
        for limit, code in ((11 * MIB, 9), (8 * MIB, 0)):  # the second run moves less than the file
            pc.run(*pc.python, "-c", KILLED_IN_A_STEP, str(limit), *line.split(), code=code)
    pc.run(*pc.python, "-c", KILLED_IN_A_STEP, str(99 * MIB), "get", "large", "down/whole")
    assert [entry.path for entry in remote.list("/home/t")] == ["large"]
    assert read_tree(pc.home / "down") == dict.fromkeys(("large", "whole"), 4 * LARGE)


@pytest.mark.skipif(THIS_SYSTEM == "windows", reason="Windows cannot send Ctrl-C to a single process")
@pytest.mark.full
def test_interrupted_upload_stores_nothing(pc, remote):
    # A test run in the background of a shell ignores SIGINT, and the command would inherit that.
    code = "import signal; signal.signal(2, signal.default_int_handler); from dfs.cli.main import main; main()"
    with pc.start(*pc.python, "-c", code, "put", "-", "half") as process:
        process.stdin.write(LARGE)
        process.stdin.flush()
        while process.poll() is None:  # Python misses a signal between two reads of one buffered call
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(10)
        assert process.returncode == 130
    assert not remote.exists("/home/t/half")


def test_watch_prints_each_event_at_once(pc, remote):
    remote.put(b"", "/home/t/old")
    with pc.start(*pc.command, "watch", "--initial", ".") as process:
        try:
            assert process.stdout.readline() == b"changed /home/t/old\n"
            remote.rename("/home/t/old", "/home/t/日本語")
            assert process.stdout.readline() == b"removed /home/t/old\n"
            assert process.stdout.readline() == "changed /home/t/日本語\n".encode()
        finally:
            process.kill()


@with_daemons
@pytest.mark.full
def test_upload_survives_a_killed_leader(pc, tmp_path):
    with ClusterUnderTest(tmp_path, chunk_servers=3, settings={"encrypt": "yes"}) as cluster:
        pc.dfs("login -", stdin=create_key(cluster))
        with pc.start(*pc.command, "put", "-", "file") as process:
            process.stdin.write(LARGE * 2)
            wait_until(lambda: bool(cluster.replicas("c1")), 60, "the first chunk")
            cluster.kill(cluster.leader())
            assert (process.communicate(LARGE * 2)[1], process.returncode) == (b"", 0)
        assert pc.dfs("cat file") == LARGE * 4


@with_daemons
@pytest.mark.full
def test_file_above_4_gib(pc, tmp_path):
    offsets, size = (0, 2**31 - 9, 2**32 - 9, 2**32 + 8 * MIB), 2**32 + 8 * MIB + len(LARGE)
    with (pc.home / "huge").open("wb") as file:
        for offset in offsets:
            file.seek(offset)
            file.write(LARGE)
    settings = {"replication": "1", "fsync": "no"}
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, chunk_size=64 * MIB, settings=settings) as cluster:
        pc.environ["DFS_CONFIG"] = pc.path(cluster.config_path)
        pc.dfs("put huge /huge")
        pc.dfs("get /huge back")
        assert pc.dfs(f"tail -c {len(LARGE)} /huge") == LARGE
    assert (pc.home / "back").stat().st_size == size
    with (pc.home / "huge").open("rb") as original, (pc.home / "back").open("rb") as copy:
        assert all(original.read(MIB) == copy.read(MIB) for _ in range(0, size, MIB))
