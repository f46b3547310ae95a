"""The CLI and the library with streams, terminals and shells."""

import contextlib
import json
import os
import pty
import random
import re
import shutil
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.client import DfsClient
from dfs.client.settings import Settings
from dfs.errors import ConfigError, DfsError
from dfs.net import sockets
from dfs.net.parts import NewAttributes
from dfs.net.security.auth import ClusterKey
from dfs.testing.cluster import ClusterUnderTest

pytestmark = [pytest.mark.full, pytest.mark.timeout(240)]
LARGE = random.Random(1).randbytes(3 << 20)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("environment")
    with ClusterUnderTest(directory, masters=1, chunk_servers=1, settings={"replication": "1"}) as running:
        with running.client() as client:
            client.put(b"body\n", "/body")
        yield running


@pytest.fixture(autouse=True)
def client(cluster: ClusterUnderTest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DfsClient]:
    monkeypatch.setenv("DFS_CONFIG", str(cluster.config_path))
    monkeypatch.chdir(tmp_path)
    with cluster.client() as connected:
        yield connected


def dfs(*arguments: str | Path, code: int = 0, **options: Any) -> subprocess.CompletedProcess[str]:
    options.setdefault("stdout", subprocess.PIPE)
    command = [sys.executable, "-m", "dfs", *arguments]
    done = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False, **options)
    assert done.returncode == code, done.stderr
    return done


# --- streams and devices


@pytest.mark.parametrize("command", [("get", "-f"), ("get",), ("getmerge",)], ids=" ".join)
@pytest.mark.parametrize("name", ["/dev/stdout", "/dev/fd/{}", "link"])
def test_download_continues_a_redirected_stream(command: tuple[str, ...], name: str) -> None:
    with Path("out").open("wb", buffering=0) as out:
        Path("link").symlink_to(f"/dev/fd/{out.fileno()}")
        out.write(b"head\n")
        dfs(*command, "/body", name.format(out.fileno()), stdout=out, pass_fds=[out.fileno()])
        out.write(b"foot\n")
    assert Path("out").read_text() == "head\nbody\nfoot\n"


def test_download_writes_into_a_pipe_and_a_socket() -> None:
    assert dfs("get", "-f", "/body", "/dev/stdout").stdout == "body\n"
    ours, theirs = socket.socketpair()
    with ours, theirs:
        dfs("get", "-f", "/body", f"/dev/fd/{theirs.fileno()}", pass_fds=[theirs.fileno()])
        assert ours.recv(100) == b"body\n"


@pytest.mark.parametrize("fd", [3, 4, 99])
def test_descriptor_that_was_not_passed_is_refused(fd: int) -> None:
    assert f"descriptor {fd} is not open" in dfs("get", "-f", "/body", f"/dev/fd/{fd}", code=1).stderr


def test_export_to_dev_stdout_writes_only_the_export() -> None:
    with Path("out").open("wb", buffering=0) as out:
        out.write(b'"head"\n')
        dfs("admin", "export", "/dev/stdout", stdout=out)
    head, *records = map(json.loads, Path("out").read_text().splitlines())
    assert head == "head"
    assert len(records) > 2


def test_library_continues_an_open_descriptor(client: DfsClient) -> None:
    with Path("out").open("wb", buffering=0) as out:
        out.write(b"head\n")
        client.get("/body", f"/dev/fd/{out.fileno()}")
        client.get_files({"/body": f"/dev/fd/{out.fileno()}"})
        out.write(b"foot\n")
    assert Path("out").read_text() == "head\nbody\nbody\nfoot\n"


def test_forced_download_does_not_replace_a_fifo(client: DfsClient) -> None:
    client.put(b"data", "/fifos/file", parents=True)
    client.symlink("file", "/fifos/link")
    Path("fifos").mkdir()
    os.mkfifo("fifos/file")
    os.mkfifo("fifos/link")
    with os.fdopen(os.open("fifos/file", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        assert "does not replace it" in dfs("get", "-r", "-f", "/fifos", ".", code=1).stderr
        assert reader.read() == b"data"
    assert all(stat.S_ISFIFO(path.lstat().st_mode) for path in Path("fifos").iterdir())


def test_download_keeps_execute_bits_subject_to_umask(client: DfsClient) -> None:
    client.put(b"#!", "/bin/small", parents=True, attributes=NewAttributes(mode=0o755))
    client.put(LARGE, "/bin/large", attributes=NewAttributes(mode=0o4755))
    client.put(b"text", "/bin/text")

    def modes() -> dict[str, int]:
        return {path.name: stat.S_IMODE(path.stat().st_mode) for path in Path("bin").iterdir()}

    dfs("get", "-r", "/bin", umask=0o027)
    assert modes() == {"small": 0o750, "large": 0o750, "text": 0o640}
    Path("bin/small").chmod(0o600)
    dfs("get", "-r", "-f", "/bin", umask=0o027)
    assert modes()["small"] == 0o600, "a replaced file keeps its mode"


# --- suggested commands

AWKWARD = "it's $(echo run) \x1b\\ *"


def pasted(text: str, pattern: str) -> list[str]:
    """Return the words that bash makes of the command that `pattern` finds in `text`."""
    if shutil.which("bash") is None:
        pytest.skip("needs bash")
    match = re.search(pattern, text)
    assert match is not None, text
    script = f"printf '%s\\0' {match[0]}"
    return subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True).stdout.split("\0")[:-1]


def test_suggested_commands_quote_cluster_names(client: DfsClient) -> None:
    path = f"/{AWKWARD}"
    client.put(b"x", f"{path}/file", parents=True)
    client.quotas.set(path, stored_size=1000)
    Path("large").write_bytes(LARGE)
    with pytest.raises(DfsError) as refused:
        client.put("large", f"{path}/large")
    assert pasted(str(refused.value), "dfs quota set .*")[-1] == path
    client.delete(path, recursive=True)
    assert pasted(dfs("explain", path).stdout, "dfs undelete [^`]*")[2:4] == [path, "--id"]
    assert pasted(dfs("undelete", f"{path}/file", code=3).stderr, "dfs undelete [^`]*")[2:4] == [path, "--id"]
    assert pasted(dfs("find", AWKWARD, code=3).stderr, "dfs find -name [^`]*")[3:] == [AWKWARD]


def test_suggested_commands_quote_local_names(tmp_path: Path) -> None:
    path = tmp_path / AWKWARD
    path.write_text("{" * 64)
    path.chmod(0o666)
    with pytest.raises(ConfigError) as damaged:
        Settings.load(path)
    assert pasted(str(damaged.value), "(?<=: )rm .*") == ["rm", str(path)]
    with pytest.raises(ConfigError) as readable:
        ClusterKey.load(path, "dfs")
    assert pasted(str(readable.value), "chmod .*")[2:] == [str(path)]


def test_short_secret_error_suggests_an_existing_command() -> None:
    with pytest.raises(ConfigError, match="openssl rand -hex 32"):
        ClusterKey.from_secret(b"short", "dfs")


@pytest.mark.parametrize("command", ["cp", "mv"])
def test_copy_with_one_dfs_prefix_warns(client: DfsClient, command: str) -> None:
    source, target = f"/{command} source", f"./{command} target"
    client.put(b"x", source)
    warning = dfs(command, f"dfs:{source}", target).stderr
    assert client.exists(target)
    assert pasted(warning, "dfs get [^`]*")[2:] == [f"dfs:{source}", target]
    Path(target).touch()
    warning = dfs(command, target, f"dfs:/{command}2").stderr
    assert pasted(warning, "dfs put [^`]*")[2:] == [target, f"dfs:/{command}2"]
    assert dfs(command, f"dfs:/{command}2", f"dfs:/{command}3").stderr == ""
    assert dfs(command, f"/{command}3", f"./{command}4").stderr == ""


# --- terminals


def on_terminal(*arguments: str) -> str:
    controller, terminal = pty.openpty()
    with os.fdopen(controller, "rb", buffering=0) as screen:
        with os.fdopen(terminal, "wb") as stdout:
            dfs(*arguments, stdout=stdout, env=os.environ | {"NO_COLOR": "1"})
        shown = b""
        with contextlib.suppress(OSError):  # EIO at the end
            while piece := screen.read(4096):
                shown += piece
    return shown.decode()


def test_control_characters_are_escaped_only_on_a_terminal(client: DfsClient) -> None:
    name = "a\x1b[2J\x9b\u202ez"
    path = f"/terminal/{name}"
    client.put(b"", path, parents=True)
    client.setxattr(path, "user.note", name.encode())
    for command in (
        ("stat", "-c", "%n %p"),
        ("stat", "--json"),
        ("ls", "--json"),
        ("du", "--json"),
        ("fsck", "--json"),
        ("find", "-0"),
        ("getfattr", "-d"),
    ):
        shown = on_terminal(*command, path)
        assert not set(shown) & set("\x1b\x9b\u202e"), command
        piped = dfs(*command, path).stdout
        assert "\u202e" in piped, command
        if "--json" in command:
            assert json.loads(shown) == json.loads(piped)


def test_attribute_name_that_is_not_utf8_is_the_one_that_a_mount_uses(client: DfsClient) -> None:
    typed = os.fsdecode(b"user.\xff")
    client.put(b"", "/attributed")
    dfs("setfattr", "-n", typed, "-v", "value", "/attributed")
    assert client.listxattr("/attributed") == ["user.\U0010feff"]
    assert dfs("getfattr", "-n", typed, "--only-values", "/attributed").stdout == "value"
    dfs("setfattr", "-x", typed, "/attributed")
    assert not client.listxattr("/attributed")


def test_stat_format_reports_a_device(client: DfsClient) -> None:
    client.create_file("/device", NewAttributes(mode=stat.S_IFCHR | 0o600))
    assert dfs("stat", "-c", "%F", "/device", "/body", "/").stdout == "device\nregular file\ndirectory\n"


# --- replication of shared chunks


def test_fsck_explains_files_that_share_a_chunk_with_a_higher_goal(client: DfsClient) -> None:
    client.put_many({f"/packed/{number}": LARGE[number : number + 20_000] for number in range(10)}, parents=True)
    assert "files that share chunks" in dfs("setrep", "9", "/packed/0").stderr
    assert "9 files are listed only because of a chunk shared" in dfs("fsck", "/packed", code=1).stderr
    assert dfs("fsck", "/packed/0", code=1).stderr == ""
    dfs("setrep", "1", "/packed/0")
    dfs("fsck", "/packed")


def test_keepalive_is_tuned_without_tcp_keepidle(monkeypatch: pytest.MonkeyPatch) -> None:
    idle = socket.TCP_KEEPIDLE
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", idle, raising=False)  # its name on macOS
    with socket.socket() as sock:
        sockets.tune(sock, is_bulk=False)
        assert sock.getsockopt(socket.IPPROTO_TCP, idle) == sockets.KEEPALIVE_IDLE_S
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == sockets.KEEPALIVE_PROBES
