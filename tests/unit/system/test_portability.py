"""The client differs between operating systems only in dfs/system, and nothing differs between builds of Python."""

import ast
import errno
import fcntl
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.cli.registry import COMMANDS, NEED_LINUX
from dfs.system.descriptors import holes, sync_file
from dfs.system.directories import make_link
from dfs.system.host import boot_s
from dfs.system.users import admitted_groups
from tests.support.frontends.client_systems import PORTABLE_NAMES

PACKAGE = Path(__file__).parents[3] / "dfs"
CLIENT_PACKAGES = ("cli", "client", "config", "fsspec", "health", "mirror", "net", "rules", "runtime", "sync")
CLIENT = ("*.py", "admin/*.py", *(f"{name}/**/*.py" for name in CLIENT_PACKAGES))
LINUX_ONLY = (
    "runtime/data_mounts.py",  # these two run only when a server starts
    "runtime/descriptor_limit.py",
    "cli/minio_settings.py",  # only `dfs serve` and `dfs server` import it
    "client/workers/",  # children of a master
    "net/aio/",  # the servers' transport
    *{f"{COMMANDS[name].module.removeprefix('dfs.').replace('.', '/')}.py" for name in NEED_LINUX if name in COMMANDS},
)
SYSTEM_MODULES = {"ctypes", "fcntl", "grp", "msvcrt", "pwd", "resource", "termios", "winreg"}
SYSTEM_ATTRIBUTES = {"st_blocks", "st_rdev", "recvmsg", "recvmsg_into"}
# What every build of Python has on its system, in addition to PORTABLE_NAMES. On Linux, that is what Linux 3.10 and
# glibc 2.17 have.
NAMES_OF_EVERY_BUILD = {
    "fcntl": "F_GETFL F_SETFL LOCK_EX LOCK_NB LOCK_SH LOCK_UN fcntl flock ioctl lockf",
    "mmap": "MADV_HUGEPAGE MADV_REMOVE MAP_ANONYMOUS MAP_PRIVATE PAGESIZE PROT_READ mmap",
    "os": "CLONE_NEWNS EX_TEMPFAIL F_OK O_ACCMODE O_CLOEXEC O_DIRECT O_DIRECTORY O_DSYNC O_NOFOLLOW O_NOINHERIT"
    " O_NONBLOCK O_TRUNC POSIX_FADV_DONTNEED POSIX_FADV_WILLNEED POSIX_SPAWN_DUP2 POSIX_SPAWN_OPEN P_ALL"
    " P_PID SEEK_DATA SEEK_END SEEK_HOLE SEEK_SET ST_RDONLY WEXITED WNOHANG WNOWAIT XATTR_CREATE _exit"
    " chdir chmod chown closerange execv fchmod fchown fdatasync fork getegid geteuid getgid getgroups"
    " getpgid getppid getsid getuid getxattr kill killpg listxattr lseek major makedev minor mkfifo mknod"
    " nice open pipe posix_fadvise posix_fallocate posix_spawn pread preadv pwrite pwritev readv"
    " register_at_fork removexattr rename replace rmdir sendfile set_blocking set_inheritable setns setsid"
    " setxattr statvfs symlink sync sysconf timerfd_create truncate uname unlink waitid waitpid"
    " waitstatus_to_exitcode writev",
    "resource": "RLIMIT_AS RLIMIT_NOFILE RLIM_INFINITY getrlimit setrlimit",
    "select": "EPOLLET EPOLLIN EPOLLONESHOT PIPE_BUF POLLERR POLLIN POLLOUT epoll poll select",
    "signal": "Handlers SIGCHLD SIGCONT SIGHUP SIGKILL SIGQUIT SIGSTOP SIGTSTP SIGUSR1 SIG_BLOCK SIG_SETMASK"
    " SIG_UNBLOCK pthread_sigmask raise_signal set_wakeup_fd sigtimedwait valid_signals",
    "socket": "AF_INET AF_INET6 AF_UNIX CMSG_LEN IPPROTO_IPV6 IPV6_V6ONLY MSG_CMSG_CLOEXEC MSG_CTRUNC MSG_DONTWAIT"
    " MSG_MORE MSG_NOSIGNAL MSG_TRUNC MSG_WAITALL SCM_RIGHTS SOCK_DGRAM SOCK_SEQPACKET SOMAXCONN SO_KEEPALIVE"
    " SO_PEERCRED SO_RCVTIMEO SO_SNDTIMEO TCP_CONGESTION TCP_INFO TCP_KEEPALIVE TCP_KEEPCNT TCP_KEEPIDLE"
    " TCP_KEEPINTVL close create_connection fromfd inet_ntop inet_pton recv_fds send_fds socketpair",
    "time": "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime localtime perf_counter process_time struct_time timezone",
}


def differences(source: str) -> Iterator[str]:
    def is_portable(module: str, name: str) -> bool:
        if module in PORTABLE_NAMES:
            return name in PORTABLE_NAMES[module].split()
        return (module, name) not in (("sys", "platform"), ("platform", "system"))

    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(names):
                yield from (alias.name for alias in names if alias.name.partition(".")[0] in SYSTEM_MODULES)
            case ast.ImportFrom(module, names):
                yield from (
                    f"{module}.{it.name}"
                    for it in names
                    if module in SYSTEM_MODULES or not is_portable(module, it.name)
                )
            case ast.Attribute(ast.Name(module), name) if not is_portable(module, name):
                yield f"{module}.{name}"
            case ast.Attribute(_, name) if name in SYSTEM_ATTRIBUTES:
                yield name
            case ast.Call(ast.Name("hasattr" | "getattr"), [ast.Name(module), *_]) if module in PORTABLE_NAMES:
                yield f"a probe of {module}"


def test_client_uses_only_portable_names() -> None:
    """Move the code to dfs/system, or add a name that behaves alike on all systems to PORTABLE_NAMES."""
    modules = {str(path.relative_to(PACKAGE)): path for pattern in CLIENT for path in PACKAGE.glob(pattern)}
    assert len(modules) > 200
    found = {
        name: used
        for name, path in modules.items()
        if not name.startswith(LINUX_ONLY) and (used := set(differences(path.read_text("utf-8"))))
    }
    assert found == {"net/blocking/stream.py": {"os.pread", "os.sendfile"}}, "only chunk servers send from files"


@pytest.mark.parametrize(
    "source",
    [
        "sys.platform",
        "os.name",
        "os.open(a, b)",
        "import fcntl",
        "from os import fork",
        "hasattr(os, 'x')",
        "a.st_blocks",
    ],
)
def test_difference_is_found(source: str) -> None:
    assert len(list(differences(source))) == 1


def build_dependencies(source: str) -> Iterator[str]:
    """Yield the names that a build of Python may lack, and the probes for them."""

    def may_be_missing(module: str, name: str) -> bool:
        known = f"{PORTABLE_NAMES.get(module, '')} {NAMES_OF_EVERY_BUILD.get(module, '')}"
        return module in NAMES_OF_EVERY_BUILD and name not in known.split()

    nodes = list(ast.walk(ast.parse(source)))
    imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    for node in nodes:
        match node:
            case ast.ImportFrom(module, names):
                yield from (f"{module}.{alias.name}" for alias in names if may_be_missing(module, alias.name))
            case ast.Attribute(ast.Name(module), name) if module in imported and may_be_missing(module, name):
                yield f"{module}.{name}"
            case ast.Call(ast.Name("hasattr" | "getattr"), [ast.Name(module), *_]) if module in NAMES_OF_EVERY_BUILD:
                yield f"a probe of {module}"


def test_no_feature_depends_on_how_python_was_built() -> None:
    """Supply a newer name in dfs/system/syscalls.py, and decide by `sys.platform` instead of a probe."""
    sources = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    found = {name: used for name, source in sources.items() if (used := set(build_dependencies(source)))}
    assert not found


@pytest.mark.parametrize(
    "source", ["import socket; socket.TCP_NOTSENT_LOWAT", "from os import memfd_create", "getattr(os, 'RWF_NOWAIT', 0)"]
)
def test_build_dependency_is_found(source: str) -> None:
    assert len(list(build_dependencies(source))) == 1


def test_commands_and_library_import_without_unix_modules() -> None:
    program = """
import asyncio, concurrent.futures.thread, importlib, os, random, signal, sys
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
from dfs.system import host
host.after_fork = lambda _: None
del os.register_at_fork, signal.SIGKILL, signal.SIGQUIT, signal.SIGCHLD
from dfs.cli.registry import COMMANDS
for module in ("dfs.fsspec", "dfs.admin.recovery.exports", *(entry.module for entry in COMMANDS.values())):
    importlib.import_module(module)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_holes_are_trusted_only_on_linux(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(2**20)
        assert list(holes(file.fileno(), 0, 2**20)) == [range(2**20)]
        monkeypatch.setattr(sys, "platform", "darwin")
        assert not list(holes(file.fileno(), 0, 2**20))


def test_macos_reads_the_clock_that_counts_sleep(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.delattr(time, "CLOCK_BOOTTIME")
        patch.setattr(time, "clock_gettime", {time.CLOCK_MONOTONIC: -1.0}.get)
        assert boot_s() == -1.0


@pytest.mark.parametrize(("code", "expected"), [(0, [51]), (errno.ENOTSUP, [51, "fsync"]), (errno.EIO, [51, "error"])])
def test_macos_flushes_the_drive_cache_if_it_can(tmp_path: Path, code: int, expected: list[object]) -> None:
    calls: list[object] = []

    def control(_fd: int, command: int) -> None:
        calls.append(command)
        if code:
            raise OSError(code, os.strerror(code))

    (tmp_path / "file").touch()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "platform", "darwin")
        patch.setattr(fcntl, "fcntl", control)
        patch.setattr(os, "fsync", lambda _: calls.append("fsync"))
        try:
            sync_file(tmp_path / "file")
        except OSError:
            calls.append("error")
    assert calls == expected


@pytest.mark.parametrize(("system", "expected"), [("win32", True), ("linux", False)])
def test_only_windows_asks_whether_a_link_leads_to_a_directory(tmp_path: Path, system: str, expected: bool) -> None:
    kinds = []
    (tmp_path / "link").touch()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "platform", system)
        patch.setattr(os, "symlink", lambda *_, target_is_directory: kinds.append(target_is_directory))
        make_link(tmp_path / "link", b"later", lambda: True)
    assert kinds == [expected]


@pytest.mark.parametrize(
    ("sddl", "groups"),
    [
        ("D:P(A;;FA;;;S-1-5-21-1-2-3-1513)(A;;FA;;;SY)(A;ID;FA;;;BA)", []),
        ("D:(D;;FA;;;WD)", []),
        ("D:", []),
        ("D:NO_ACCESS_CONTROL", ["S-1-1-0"]),
        ("", ["S-1-1-0"]),
        ("D:AI(A;ID;FR;;;BU)(A;;FR;;;IU)", ["S-1-5-32-545", "S-1-5-4"]),
        ("D:(A;;FR;;;DU)", ["DU"]),
        ("D:(A;;FR;;;S-1-5-21-1-2-3-513)", ["S-1-5-21-1-2-3-513"]),
    ],
)
def test_windows_acl_that_admits_all_users_is_recognized(sddl: str, groups: list[str]) -> None:
    assert admitted_groups(sddl) == groups
