"""Run the command line and programs as a user of Linux, of a simulated macOS, of Wine, or of this system."""

import contextlib
import os
import shlex
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from functools import partial
from pathlib import Path

WINDOWS_VARIABLE = "TEST_WINDOWS_DIRECTORY"  # set by `make windows`
NATIVE_VARIABLE = "TEST_NATIVE_CLIENT"  # set by `make test-client`
IS_NATIVE = NATIVE_VARIABLE in os.environ
THIS_SYSTEM = {"win32": "windows", "darwin": "macos"}.get(sys.platform, "linux")
WITHOUT_LINUX = Path(__file__).with_name("without_linux.py")

# What the client may use of these modules outside dfs/system. A contract test looks for each name on each system.
PORTABLE_NAMES = {
    "errno": "E2BIG EACCES EADDRINUSE EADDRNOTAVAIL EAGAIN ECONNRESET EDQUOT EEXIST EHOSTDOWN EHOSTUNREACH EINVAL EIO"
    " EISDIR ELOOP EMFILE ENAMETOOLONG ENETDOWN ENETUNREACH ENFILE ENODATA ENODEV ENOENT ENOSPC ENOSYS ENOTDIR"
    " ENOTEMPTY ENOTSUP EOPNOTSUPP EOVERFLOW EPERM EROFS ESTALE ETIMEDOUT",
    "mmap": "",
    "os": "DirEntry O_APPEND O_CREAT O_EXCL O_RDONLY O_RDWR O_WRONLY PathLike R_OK W_OK X_OK access close cpu_count"
    " curdir devnull dup dup2 environ fdopen fsdecode fsencode fspath fstat fsync ftruncate get_inheritable"
    " get_terminal_size getpid link listdir lstat path read readlink scandir sep stat stat_result strerror umask"
    " urandom utime walk write",
    "select": "",
    "signal": "SIGINT SIGTERM SIG_DFL SIG_IGN Signals default_int_handler getsignal signal",
    "socket": "IPPROTO_TCP SHUT_RD SHUT_RDWR SHUT_WR SOCK_STREAM SOL_SOCKET SO_RCVBUF SO_REUSEADDR SO_SNDBUF"
    " TCP_NODELAY gaierror getaddrinfo gethostname socket",
    "time": "gmtime monotonic sleep strftime time time_ns",
}


def wine_environment(directory: Path) -> dict[str, str]:
    return {
        "WINEPREFIX": str(directory / "wine"),
        "WINEPATH": f"Z:{directory}/python/Library/bin",
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml=",  # do not offer to download Mono and Gecko
        "LC_ALL": "C.UTF-8",  # the encoding of names on the host; the code page of Windows is still 1252
        "PYTHONPATH": "",
    }


@contextlib.contextmanager
def wine_server(directory: Path) -> Iterator[None]:
    """Run the only server of this Wine installation; fail if one is running.

    The server creates the sockets of all Windows programs, so it must share the cluster's network namespace.
    """
    (directory / "wine").mkdir(exist_ok=True)
    silent = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    run = partial(subprocess.run, env=os.environ | wine_environment(directory), **silent)
    run(["wineserver", "--persistent"], check=True)
    try:
        run(["wine", "wineboot"], check=True)  # or Wine's services would inherit the pipes of a command
        yield
    finally:
        run(["wineserver", "--kill"], check=False)
        run(["wineserver", "--wait"], check=False)


class Pc:
    """A user's machine. Commands run in `home`, which also has the settings."""

    def __init__(self, system: str, home: Path) -> None:
        self.system, self.home = system, home
        self.is_wine = system == "windows" and not IS_NATIVE
        self.environ = {"DFS_SETTINGS": self.path(home / "metadata.json")}
        self.python = [sys.executable, "-P", *([str(WITHOUT_LINUX)] if system == "macos" else [])]
        self.command = self.python if system == "macos" else [*self.python, "-m", "dfs"]
        if IS_NATIVE:
            self.python, self.command = [sys.executable, "-P"], [str(Path(sysconfig.get_path("scripts"), "dfs"))]
        elif self.is_wine:
            directory = Path(os.environ[WINDOWS_VARIABLE])
            self.environ |= wine_environment(directory)
            self.python = ["wine", str(directory / "python" / "python.exe"), "-P"]
            self.command = ["wine", str(directory / "python" / "Scripts" / "dfs.exe")]

    def path(self, path: Path) -> str:
        """Return an absolute path as this system writes it."""
        return "Z:" + str(path).replace("/", "\\") if self.is_wine else str(path)

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(command, cwd=self.home, env=os.environ | self.environ, **pipes)

    def run(self, *command: str, stdin: bytes = b"", code: int = 0) -> bytes:
        """Return the command's stdout, or its stderr if it is expected to fail."""
        with self.start(*command) as process:
            try:
                stdout, stderr = process.communicate(stdin)
            finally:
                process.kill()
        said = stderr.decode(errors="replace")
        is_bug = "Traceback" in said or "a bug in dfs" in said
        assert (process.returncode, is_bug) == (code, False), (command[-6:], process.returncode, said, stdout[:999])
        return stderr if code else stdout

    def dfs(self, line: str, **options) -> bytes:
        return self.run(*self.command, *shlex.split(line), **options)

    def program(self, text: str, *arguments: str) -> bytes:
        return self.run(*self.python, "-c", text, *arguments)
