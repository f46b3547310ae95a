"""A user who has only a key file works with a real cluster: CLI, library, sync, fsspec and mount."""

import errno
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from dfs.client import DfsClient, DfsFile, NewAttributes
from dfs.errors import FileLocked
from dfs.mount.device import mounts
from dfs.net.key_file import KeyFile
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.mount.fuse_mounts import GUARD_S, TIMEOUT_S, cut, require_permission, why_not_mountable

pytestmark = [pytest.mark.guarantee("A key file is all that a user needs"), pytest.mark.full, pytest.mark.timeout(300)]
ALL_RIGHTS = "read,list,append,write"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    made = ClusterUnderTest(tmp_path_factory.mktemp("keys"), masters=1, chunk_servers=3)
    try:
        done = made.run_cli("up")
        assert done.returncode == 0, done.stderr
        yield made
    finally:
        made.close()


class User:
    """A user with a home directory that contains only a key file for /teams/NAME."""

    def __init__(self, cluster: ClusterUnderTest, home: Path, name: str, *options: str) -> None:
        self.home, self.root, self.key_file = home.resolve(), f"/teams/{name}", home / f"{name}.key"
        options = options or ("--rights", ALL_RIGHTS)
        done = cluster.run_cli("key", "create", name, "--path", self.root, "--output", str(self.key_file), *options)
        assert done.returncode == 0, done.stderr
        self.secret = KeyFile.load(self.key_file).key.secret
        self.environ = {**os.environ, "HOME": str(self.home), "LC_ALL": "C"}
        self.output = ""  # of all commands so far

    def run(self, *command: str, status: int = 0) -> str:
        done = subprocess.run(
            command, cwd=self.home, env=self.environ, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        self.output += done.stdout + done.stderr
        assert done.returncode == status, f"{command}: {done.stdout}{done.stderr}"
        return done.stderr if status else done.stdout

    def dfs(self, *arguments: str, status: int = 0) -> str:
        return self.run(sys.executable, "-P", "-m", "dfs", *arguments, status=status)

    def shell(self, script: str, *, status: int = 0) -> str:
        return self.run("bash", "-euc", script, status=status)

    def check_secret_is_private(self, cluster: ClusterUnderTest, *more: bytes) -> None:
        """Check that the key's secret is in no output, log, settings file or state of a node."""
        files = [*cluster.folder.rglob("*"), *self.home.glob("*.log"), *self.home.glob(".config/dfs/*")]
        places = [self.output.encode(), *more]
        for path in filter(Path.is_file, files):
            with suppress(FileNotFoundError):  # the running nodes rename and delete files
                places.append(path.read_bytes())
        assert not any(form in place for place in places for form in (self.secret, self.secret.hex().encode()))


def test_command_line_and_sync_after_login(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    user, large = User(cluster, tmp_path, "cli"), os.urandom(2_500_000)
    (tmp_path / "tree" / "sub").mkdir(parents=True)
    (tmp_path / "tree" / "large").write_bytes(large)
    for number in range(20):
        (tmp_path / "tree" / "sub" / str(number)).write_bytes(os.urandom(1000 * number))
    user.key_file.chmod(0o644)  # as after a download
    assert "as cli: read, list, append, write in /teams/cli" in user.dfs("login", user.key_file.name)
    user.key_file.unlink()
    (saved,) = tmp_path.glob(".config/dfs/*/*.key")
    assert saved.stat().st_mode & 0o777 == 0o600

    user.dfs("sync", "tree/", "dfs:/teams/cli/tree")
    user.dfs("rm", "tree/sub/7")  # leaves a gap in a shared chunk
    (tmp_path / "tree" / "sub" / "7").unlink()
    user.dfs("sync", "dfs:/teams/cli/tree/", "copy")
    user.run("diff", "-r", "tree", "copy")
    assert user.dfs("ls", "/teams/cli/tree/l*") == "/teams/cli/tree/large\n"
    assert "/teams/cli" in user.dfs("fsck")
    assert "accepted by the cluster" in user.dfs("doctor")

    assert "'/teams/other'" in user.dfs("ls", "/teams/other", status=1)
    assert "cluster secret" in user.dfs("key", "ls", status=1)
    assert "cluster secret" in user.dfs("down", status=6)
    user.check_secret_is_private(cluster)
    user.dfs("logout")
    assert not saved.exists()
    assert "dfs login FILE" in user.dfs("ls", status=6)


PROGRAM = """
import os, pickle, sys, fsspec
from dfs.client import DfsClient
with DfsClient.connect() as client:
    client.put(b"library", "/teams/python/a")
    client.append_record("/teams/python/a", b" record")
path = os.environ.pop("DFS_KEY_FILE")
with fsspec.open("dfs:///teams/python/new/b", "w", key_file=path) as file:
    file.write("fsspec")
files = fsspec.filesystem("dfs", key_file=path)
pickled = pickle.dumps((files, files.open("/teams/python/a"), files.client))
files, file, client = pickle.loads(pickled)
print(file.read(), files.cat("/teams/python/new/b"), files.find("/teams/python"), client.access)
open("pickled", "wb").write(pickled)
"""


def test_library_and_fsspec_with_the_environment_variable(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    pytest.importorskip("fsspec")
    user = User(cluster, tmp_path, "python")
    user.environ["DFS_KEY_FILE"] = str(user.key_file)
    printed = user.run(sys.executable, "-P", "-c", PROGRAM)
    assert printed.startswith("b'library record' b'fsspec' ['/teams/python/a', '/teams/python/new/b']")
    assert user.dfs("cat", "new/b") == "fsspec", "the current directory is the key's directory"
    user.check_secret_is_private(cluster, (tmp_path / "pickled").read_bytes())


def is_refused(file: DfsFile) -> bool:
    try:
        file.read_at(200_000, 100)
    except PermissionError:
        return True
    return False


@pytest.mark.guarantee("Revocation takes a second")
@pytest.mark.guarantee("Tokens and uncommitted chunks belong to one key")
def test_revocation_reaches_open_connections(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    user, data = User(cluster, tmp_path, "revoked"), os.urandom(500_000)
    with DfsClient.connect(key_file=user.key_file) as client, cluster.client() as admin:
        client.put(data, "/teams/revoked/file")
        with client.open("/teams/revoked/file") as file:
            assert file.read_at(0, 100) == data[:100]
            admin.keys.revoke("revoked")
            with pytest.raises(PermissionError, match="revoked"):
                client.stat("/teams/revoked")
            wait_until(lambda: is_refused(file), 60, "the chunk servers refuse a token that has not expired")
    assert "revoked" in user.dfs("login", str(user.key_file), status=5)


def test_running_client_continues_with_a_rotated_key_file(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    user, data = User(cluster, tmp_path, "rotated"), os.urandom(500_000)
    with DfsClient.connect(key_file=user.key_file) as client, cluster.client() as admin:
        client.put(data, "/teams/rotated/file")
        with client.open("/teams/rotated/file") as file:
            assert file.read_at(0, 100) == data[:100]
            rotated = admin.keys.key_file(admin.keys.rotate("rotated"))
            admin.keys.key_file(admin.keys.create("other", "/", "read")).write(user.key_file, overwrite=True)
            wait_until(lambda: is_refused(file), 60, "the chunk servers refuse the old secret")
            with pytest.raises(PermissionError, match="rotated"):
                client.stat("/teams/rotated")
            rotated.write(user.key_file, overwrite=True)
            assert file.read_at(200_000, 100) == data[200_000:200_100]
        client.put(data, "/teams/rotated/second")


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    """Yield a directory for mounts, and remove those that remain."""
    if reason := why_not_mountable():
        pytest.skip(reason)
    require_permission(tmp_path / "try")
    guard = threading.Timer(GUARD_S, cut, (tmp_path.resolve(),))
    guard.start()
    try:
        yield tmp_path.resolve()
    finally:
        guard.cancel()
        cut(tmp_path.resolve())


def mount_options(folder: Path) -> list[str]:
    lines = Path("/proc/self/mounts").read_text(encoding="utf-8").splitlines()
    return next(line.split()[3].split(",") for line in lines if line.split()[1] == str(folder))


def test_mount_with_a_key(cluster: ClusterUnderTest, home: Path) -> None:
    user = User(cluster, home, "mount", "--rights", ALL_RIGHTS, "--owner", "4321:8765")
    user.dfs("login", str(user.key_file))
    user.dfs("mount", "-o", f"log={home}/m.log", str(home / "m"))
    assert [found.path for found in mounts() if found.mount_point == home / "m"] == [user.root]
    assert "allow_other" not in mount_options(home / "m")
    user.shell("""
        head -c 1500000 /dev/urandom > data; mkdir m/d; cp -p data m/d/a; ln m/d/a m/b; mv m/b m/c; cmp data m/c
        truncate -s 700001 data m/c; echo line | tee -a data m/c; flock m/c df m; cmp data m/d/a
        exec 3< m/c; rm m/c m/d/a; cmp data - <&3; cp data m/kept; chown "$(id -u):$(id -g)" m/kept
    """)
    assert user.shell("stat -c %u:%g m m/kept") == f"{os.getuid()}:{os.getgid()}\n" * 2
    with cluster.client() as admin:
        status = admin.stat("/teams/mount/kept")
        assert (status.uid, status.gid) == (4321, 8765)

        log = (home / "m.log").read_text(encoding="utf-8")
        supervisor, daemon = map(int, re.findall(r"holder_pid=(\d+) pid=(\d+)", log)[-1])
        command_line = b""
        if "mount_has_one_server" not in log:  # the kernel supports a handover
            user.dfs("mount", "--restart", str(home / "m"))
            command_line = Path(f"/proc/{supervisor}/cmdline").read_bytes()
            assert json.loads(command_line.split(b"\0")[-2])["access"]["key_file"].endswith(".key")
            user.dfs("logout")  # deletes the key file
            daemon = int(re.findall(r" pid=(\d+)", (home / "m.log").read_text(encoding="utf-8"))[-1])
            os.kill(daemon, signal.SIGKILL)
            user.shell('echo more | tee -a data m/kept; cmp data m/kept; test "$(stat -c %u m/kept)" = "$(id -u)"')

        admin.keys.revoke("mount")
    assert os.strerror(errno.EACCES) in user.shell("mkdir m/new", status=1)
    user.dfs("umount", str(home / "m"))
    user.check_secret_is_private(cluster, command_line)


def test_mount_follows_the_rights_of_the_key(cluster: ClusterUnderTest, home: Path) -> None:
    reader = User(cluster, home, "reader", "--rights", "read,list")
    reader.dfs("mount", "-o", f"key_file={reader.key_file},log={home}/m.log", str(home / "m"))
    assert os.strerror(errno.EROFS) in reader.shell("ls m; touch m/new", status=1)
    reader.dfs("umount", str(home / "m"))
    writer = User(cluster, home, "writer", "--rights", "list,write")
    assert "lacks read" in writer.dfs("--key-file", str(writer.key_file), "mount", "-o", "log=m.log", "m", status=1)


@pytest.mark.guarantee("A key without the write right can add data and cannot destroy any")
def test_mount_with_an_append_key_adds_and_changes_nothing(cluster: ClusterUnderTest, home: Path) -> None:
    user = User(cluster, home, "adder", "--rights", "read,list,append")
    user.dfs("mount", "-o", f"key_file={user.key_file},log={home}/m.log", str(home / "m"))
    user.shell("""
        umask 022; mkdir -p t/sub; echo one > t/small; head -c 9000000 /dev/urandom > t/sub/large; ln -s small t/link
        touch t/empty; truncate -s 3M t/sparse; echo end >> t/sparse; truncate -s 5M t/sparse
        cp -r t m/t; cp m/t/small m/copy; touch m/marker; echo two | tee -a t/small >> m/t/small; ln m/copy m/name
        truncate -s 4 m/copy
    """)
    changes = "cp t/sparse m/t/small", "truncate -s 1 m/t/small", "dd if=t/small of=m/t/sparse conv=notrunc"
    for change in (*changes, "rm m/t/small", "mv m/t m/u", "chmod 0 m/t/small", "chmod 600 t/small; cp -p t/small m/p"):
        user.shell("touch -d 2001-01-01 t/small")
        assert os.strerror(errno.EACCES) in user.shell(change, status=1), change
    user.dfs("umount", str(home / "m"))
    user.dfs("--key-file", str(user.key_file), "sync", f"dfs:{user.root}", "back")
    user.shell("diff -r t back/t; cmp t/small back/p; test $(cat back/name) = one")


LOCKER = """
import fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
for _ in range(int(sys.argv[2])):  # this gets the mount a delegation
    fcntl.flock(file, fcntl.LOCK_EX)
    fcntl.flock(file, fcntl.LOCK_UN)
fcntl.flock(file, fcntl.LOCK_EX)
os.write(file, b"before ")
print(flush=True)
input()
os.write(file, b"after")
os.fsync(file)
"""


@pytest.mark.parametrize("turns", [0, 10], ids=["ordinary", "delegated"])
def test_a_mount_keeps_the_locks_of_other_grants(cluster: ClusterUnderTest, home: Path, turns: int) -> None:
    user, project = User(cluster, home, name := f"locker{turns}"), f"/teams/locked{turns}"
    with cluster.client() as admin, ExitStack() as stack:
        admin.keys.grant(name, project, ALL_RIGHTS)
        user.dfs("--key-file", str(user.key_file), "mount", "--path", "/", "-o", f"log={home}/m.log", f"{home}/m")
        kept, lost = (
            stack.enter_context(
                subprocess.Popen(
                    [sys.executable, "-c", LOCKER, f"{home}/m{directory}/lock", str(turns)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            )
            for directory in (user.root, project)
        )
        assert [process.stdout.readline() for process in (kept, lost)] == [b"\n"] * 2
        admin.keys.remove_grant(name, project)
        with pytest.raises(FileLocked), admin.lock(f"{user.root}/lock", timeout_s=0):
            pass
        assert kept.communicate(b"\n", TIMEOUT_S)[0] == b""
        with admin.lock(f"{project}/lock", timeout_s=WAIT_S):
            assert b"Error" in lost.communicate(b"\n", TIMEOUT_S)[0]
        assert admin.read_file(f"{user.root}/lock")[1] == b"before after"
        user.shell(f"flock m{user.root}/lock touch m{user.root}/next")


LOGGER = """
import sys
log = open(sys.argv[3], "ab", buffering=0)
log.write(b"before ")
"""
LOGGER += (
    LOCKER.partition("input()")[0]
    + """input()
log.write(b"during ")
os.fsync(log.fileno())
log.write(b"after")
try:
    os.close(file)
except OSError:
    pass
log.close()
"""
)


@pytest.mark.parametrize("turns", [0, 10], ids=["ordinary", "delegated"])
def test_a_lock_in_a_removed_grant_discards_no_write_elsewhere(
    cluster: ClusterUnderTest, home: Path, turns: int
) -> None:
    user, project = User(cluster, home, name := f"logger{turns}"), f"/teams/logged{turns}"
    with cluster.client() as admin:
        admin.keys.grant(name, project, ALL_RIGHTS)
        user.dfs("--key-file", str(user.key_file), "mount", "--path", "/", "-o", f"log={home}/m.log", f"{home}/m")
        command = [sys.executable, "-c", LOGGER, f"{home}/m{project}/lock", str(turns), f"{home}/m{user.root}/log"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as logger:
            assert logger.stdout.readline() == b"\n"
            admin.keys.remove_grant(name, project)
            logger.communicate(b"\n", TIMEOUT_S)
        assert (logger.returncode, admin.read_file(f"{user.root}/log")[1]) == (0, b"before during after")


def test_a_lost_lock_fences_its_grant_again_when_that_returns(cluster: ClusterUnderTest, home: Path) -> None:
    user, project = User(cluster, home, "returner"), "/teams/returned"
    with cluster.client() as admin:
        admin.keys.grant("returner", project, ALL_RIGHTS)
        user.dfs("--key-file", str(user.key_file), "mount", "--path", "/", "-o", f"log={home}/m.log", f"{home}/m")
        command = [sys.executable, "-c", LOGGER, f"{home}/m{project}/lock", "0", f"{home}/m{project}/log"]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(command, **pipes, start_new_session=True) as logger:
            assert logger.stdout.readline() == b"\n"
            admin.keys.remove_grant("returner", project)
            user.shell(f"! touch m{project}/new; ! echo >>m{project}/log")
            admin.keys.grant("returner", project, ALL_RIGHTS)
            assert os.strerror(errno.EIO).encode() in logger.communicate(b"\n", TIMEOUT_S)[1]
        assert b"during" not in admin.read_file(f"{project}/log")[1]


# Only root may open /dev/fuse on some machines. So root mounts for all users, and takes the IDs of one for its own.
AS_LOCAL_USER = """
import types
from dfs.cli.main import main
from dfs.mount import access_key
access_key.os = types.SimpleNamespace(getuid=lambda: 1500, getgid=lambda: 1600, getgroups=lambda: [1600, 3002])
main()
"""


@pytest.mark.skipif(os.getuid() != 0 or not shutil.which("rsync"), reason="runs rsync as another user")
@pytest.mark.parametrize("close", ["sync", "async"])
def test_one_mount_has_all_directories_of_a_person(cluster: ClusterUnderTest, home: Path, close: str) -> None:
    user, top = User(cluster, home, name := f"ada-{close}", "--rights", ALL_RIGHTS, "--owner", "2001:100"), f"/{close}"
    with cluster.client() as admin, tempfile.TemporaryDirectory() as public, ExitStack() as stack:

        def run(script: str) -> subprocess.CompletedProcess[str]:
            command = ["bash", "-euc", f"umask 007; H=m{user.root} P=m{top}; {script}"]
            ids = {"user": 1500, "group": 1600, "extra_groups": [3002], "env": user.environ, "timeout": TIMEOUT_S}
            return subprocess.run(command, cwd=public, capture_output=True, text=True, check=False, **ids)

        def shell(script: str) -> str:
            done = run(script)
            assert (done.returncode, done.stderr) == (0, "")
            return done.stdout

        def groups(path: str) -> set[int]:
            return {status.gid for _, status in admin.walk(path)}

        admin.make_directory(top)
        for project, gid in {"mapped": 3001, "member": 3002, "later": 3003, "hidden": 3004}.items():
            admin.make_directory(f"{top}/{project}", attributes=NewAttributes(0o2770, 2002, gid))
            admin.make_directory(f"{top}/{project}/d", attributes=NewAttributes(0o770, 2002, gid))  # not setgid
            admin.put(b"data", f"{top}/{project}/d/file", attributes=NewAttributes(0o660, 2002, gid))
        for project in "mapped", "member":
            admin.keys.grant(name, f"{top}/{project}", ALL_RIGHTS)
        os.chown(public, 1500, 1600)
        options = f"allow_other,close={close},key_file={user.key_file},log={home}/m.log"
        stack.callback(cut, Path(public))
        user.run(sys.executable, "-P", "-c", AS_LOCAL_USER, "mount", "--path", "/", "-o", options, f"{public}/m")

        assert shell("df m $P $H >/dev/null; ls m m/teams $P | xargs") == (
            f"m: {close} teams m{top}: mapped member m/teams: {name}\n"
        )
        for missing in "m/.git", "$P/hidden", "$P/.snapshot":
            assert os.strerror(errno.ENOENT) in run(f"stat {missing}").stderr
        assert os.strerror(errno.EACCES) in run("mkdir $P/new").stderr
        assert os.strerror(errno.EACCES) in user.shell(f"touch {public}/m/new", status=1)

        shell("""
            for p in mapped member; do
                echo more >> $P/$p/d/file; rsync -a $P/$p/d $p; rsync -a $p/d/ $P/$p/back; rsync -a $P/$p/d/ $P/$p/copy
                cp -a $P/$p/d $P/$p/cp; diff -r $P/$p/d $P/$p/back; test -z "$(rsync -ai $p/d/ $P/$p/back)"
            done
            rsync -a $P/member/d/ $H/member; mv $P/mapped/copy $H/moved; mv $H/member $P/mapped/d/; sync $H
        """)
        assert groups(f"{top}/member") == groups(f"{top}/mapped/d/member") == {3002}
        assert groups(f"{top}/mapped/back") == groups(f"{top}/mapped/cp") == groups(f"{user.root}/moved") == {3001}

        admin.keys.grant(name, f"{top}/later", "read,list")
        wait_until(lambda: run("cat $P/later/d/file").stdout == "data", WAIT_S, "the new grant is usable")
        assert os.strerror(errno.EACCES) in run("echo more >> $P/later/d/file").stderr
        admin.keys.remove_grant(name, f"{top}/mapped")
        wait_until(
            lambda: run("test -e $P/mapped").returncode, WAIT_S, "the grant disappears before its dentry expires"
        )
        assert shell("echo more >> $H/moved/file; ls $P") == "later\nmember\n"
        user.dfs("umount", f"{public}/m")


@pytest.mark.skipif(os.getuid() != 0, reason="acts as another user")
def test_a_key_without_an_owner_writes_to_each_grant(cluster: ClusterUnderTest, home: Path) -> None:
    user, data = User(cluster, home, "ownerless"), os.urandom(3_000_000)
    options = f"allow_other,key_file={user.key_file},log={home}/m.log"
    with cluster.client() as admin:
        admin.keys.grant("ownerless", user.root, ALL_RIGHTS)  # only then does the key see ancestors
        user.run(sys.executable, "-P", "-c", AS_LOCAL_USER, "mount", "--path", "/teams", "-o", options, f"{home}/m")
        admin.make_directory("/teams/bob", attributes=NewAttributes(0o700, 2002, 2002))
        admin.put(data, "/teams/bob/file", attributes=NewAttributes(0o600, 2002, 2002))
        admin.keys.grant("ownerless", "/teams/bob", ALL_RIGHTS)
        wait_until(lambda: (home / "m/bob").stat().st_uid == 1500, WAIT_S, "the mount has the new grant")
        script = "echo 1 > ownerless/a; mv ownerless/a bob; echo 2 >> bob/file"
        subprocess.run(["sh", "-ec", script], cwd=home / "m", user=1500, group=1600, check=True, timeout=TIMEOUT_S)
        with (home / "m/bob/file").open("rb") as file:
            start = file.read(1)
            admin.keys.remove_grant("ownerless", user.root)  # this ends the key's chunk tokens
            wait_until(lambda: not (home / "m/ownerless").exists(), WAIT_S, "the grant disappears")
            assert start + file.read() == data + b"2\n"
