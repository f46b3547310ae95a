"""Starts `python -P -m dfs` by a fork, which saves the imports: most of the CPU time of a short test.

While a `ForkServer` is entered, it serves `subprocess` and the daemons of `LocalCluster`. The new process is a child of
the caller, with the requested arguments, environment, directory and standard streams. Whatever a fork cannot imitate,
such as a command prefix, another locale or another user, gets a real start.
"""

import contextlib
import inspect
import os
import pickle
import re
import resource
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from dfs.admin.local import cluster, process
from dfs.admin.local.process import ProcessIdentity
from tests.support import fork_server
from tests.support.pauses import adopt_orphans

# A wrapper module can be listed if it patches only classes, since other names have already been imported elsewhere.
MODULES = ("dfs", "tests.support.erasure.breakpoints")
COMMANDS = [[sys.executable, "-P", "-m", module] for module in MODULES]  # without -P, the directory can change imports
READ_AT_STARTUP = re.compile(r"PYTHON(?!FAULTHANDLER)|LANG|LC_|TZ|LD_|MALLOC_|SSL|OPENSSL")  # environment variables
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS)
START_TIMEOUT_S = 120

_servers: list[ForkServer] = []
_lock = threading.Lock()
_real_execute_child = subprocess.Popen._execute_child


class ForkServer:
    """A context manager that forks the commands whose interpreter would start as it does with `environment`."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = dict(environment)
        self._context = _context_of(environment)
        self._process: subprocess.Popen[bytes] | None = None  # starts with the first command

    def __enter__(self) -> ForkServer:
        subprocess.Popen._execute_child, cluster.spawn = _execute_child, _spawn
        _servers.append(self)
        return self

    def __exit__(self, *_: object) -> None:
        _servers.remove(self)
        if self._process is not None:
            self._requests.close()
            self._process.kill()
            self._process.wait()

    def serves(self, environment: Mapping[str, str]) -> bool:
        return _context_of(environment) == self._context

    def fork(self, request: bytes, streams: Sequence[int]) -> int:
        ours, theirs = socket.socketpair()
        with _lock, ours, theirs:
            if self._process is None:
                self._start()
            socket.send_fds(self._requests, [request], [theirs.fileno(), *streams])
            theirs.close()
            ours.settimeout(START_TIMEOUT_S)
            reply = ours.recv(100)
            assert reply, "the fork server has failed; see its standard error and that of the command"
            pid, parent = map(int, reply.split())
            _adopt_child_of(ProcessIdentity.of(parent))
            ours.sendall(b"!")
        return pid

    def _start(self) -> None:
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        room = " " * fork_server.REQUEST_SIZE_MAX
        command, environment = [sys.executable, "-P", fork_server.__file__, room], {**self._environment, "ROOM": room}
        with theirs:  # Linux shares the CPU equally between sessions, and each daemon has its own
            self._process = subprocess.Popen(
                command, env=environment, cwd="/", stdin=theirs, stdout=subprocess.DEVNULL, start_new_session=True
            )


@contextlib.contextmanager
def real_starts() -> Iterator[None]:
    """Use none of the current servers during the block."""
    suspended, _servers[:] = list(_servers), []
    try:
        yield
    finally:
        _servers.extend(suspended)


def _context_of(environment: Mapping[str, str]) -> object:
    """Return what a forked process gets from its server rather than from its request."""
    variables = {name: value for name, value in environment.items() if READ_AT_STARTUP.match(name)}
    namespaces = [Path("/proc/thread-self/ns", kind).readlink() for kind in ("mnt", "net")]
    return variables, namespaces, os.getpid(), os.geteuid()


def _adopt_child_of(parent: ProcessIdentity) -> None:
    """Be a subreaper only for a moment, because nothing would reap the other orphans of the tests."""
    adopt_orphans()
    try:
        parent.send(signal.SIGKILL)
        assert parent.wait_exited(START_TIMEOUT_S)
    finally:
        adopt_orphans(is_enabled=False)


def _fork(
    command: Any, environment: Mapping[str, Any], cwd: Any, streams: Sequence[int], is_new_session: bool
) -> int | None:
    """Return the PID of the forked command, or None if it needs a real start."""
    if not isinstance(command, list | tuple) or not any(list(command[: len(it)]) == it for it in COMMANDS):
        return None
    environment = {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()}
    if (server := next((it for it in _servers if it.serves(environment)), None)) is None:
        return None
    request = {
        "command": [os.fsdecode(word) for word in command],
        "environment": environment,
        "cwd": str(Path(f"/proc/{os.getpid()}/cwd", cwd or "")),
        "umask": int(re.findall(rb"Umask:\s*(\d+)", Path("/proc/self/status").read_bytes())[0], 8),
        "limits": {limit: resource.getrlimit(limit) for limit in LIMITS},
        "is_new_session": is_new_session,
    }
    data = pickle.dumps(request)
    return server.fork(data, streams) if len(data) < fork_server.REQUEST_SIZE_MAX else None


def _execute_child(popen: subprocess.Popen[Any], *arguments: Any) -> None:
    given = inspect.signature(_real_execute_child).bind(popen, *arguments).arguments
    pipes = [given[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")]
    special = ("executable", "preexec_fn", "pass_fds", "uid", "gid", "gids", "umask", "process_group")
    if not given["shell"] and all(given[name] in (None, (), -1) for name in special):
        streams = [number if fd == -1 else fd for number, fd in enumerate((pipes[0], pipes[3], pipes[5]))]
        environment = os.environ if given["env"] is None else given["env"]
        if pid := _fork(given["args"], environment, given["cwd"], streams, given["start_new_session"]):
            popen.pid, popen._child_created = pid, True
            popen._close_pipe_fds(*pipes)
            return
    _real_execute_child(popen, *arguments)


def _spawn(command: Sequence[str], environment: Mapping[str, str], output: Path) -> ProcessIdentity:
    output.touch(0o600)
    with Path(os.devnull).open("rb") as null, output.open("ab") as log:
        pid = _fork(command, environment, None, [null.fileno(), log.fileno(), log.fileno()], is_new_session=True)
    # A real start also reports the error of a daemon that has exited at once.
    return (pid and ProcessIdentity.of(pid)) or process.spawn(command, environment, output)
