"""Start and stop the daemons of a cluster.ini on this machine, for `dfs up`, `dfs down` and tests.

A pid file means that the node should be running: `start` writes it, and `stop` or a fatal `kill` removes it. Any
process can therefore distinguish a node that crashed from one that was stopped.
"""

import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
lazy import fcntl

from dfs.admin.local.health import masters_with_leader, refuse_old_masters, wait_until_healthy, wait_until_joined
from dfs.admin.local.log_reasons import exit_reason_in, group_by_message, join_failure_in
from dfs.admin.local.node_disks import refuse_missing_run_files
from dfs.admin.local.ports import other_port_prefix
from dfs.admin.local.process import ProcessIdentity, spawn
from dfs.admin.local.progress import StartupWatch
from dfs.config import ClusterConfig, MasterConfig, bind_addresses
from dfs.errors import AlreadyExists, ConfigError, DeadlineExceeded, DfsError, InvalidArgument, Overloaded
from dfs.net.security.secret_file import make_secret
from dfs.net.sockets import AddressNotReady, listening_socket
from dfs.rules.addresses import split_address
from dfs.rules.formatting import shell_quote
from dfs.runtime.clock import Deadline
from dfs.runtime.log import FILE_SIZE_MAX, FILE_VARIABLE
from dfs.system import presence
from dfs.system.descriptors import lock_file
from dfs.system.host import IS_LINUX

UP_WAIT_S = 60.0  # how long `up` waits for the cluster to become healthy
STOP_GRACE_S = 10.0  # between SIGTERM and SIGKILL
ADDRESS_WAIT_S = 3.0  # a killed process is reported dead before its last thread has released the port
_ADDRESS_POLL_S = 0.05
CONNECT_WAIT_S = 3.0
KILL_WAIT_S = 10.0  # how long to wait for a process to exit after SIGKILL
LOG_TAIL_LINES = 12  # log lines quoted in the error when a daemon exited without logging a reason
REASON_TAIL_LINES = 250  # log lines searched for the exit reason, which a traceback may follow
RELATED_EXITS_WAIT_S = 0.5  # a startup failure often affects other daemons a moment later; wait to report them together
_LOG_TAIL_SIZE_MAX = 16 * 1024  # bytes
_STUCK_HINT = "a disk may be hanging or frozen"


class LocalCluster:
    """The daemons of one cluster.ini on this machine, addressed by section name (m1, c1, ...).

    Not thread-safe; a lock file serializes separate processes. `launchers` maps a node to a command prefix, for
    example to run it in a network namespace.
    """

    def __init__(self, config: ClusterConfig, launchers: Mapping[str, Sequence[str]] | None = None) -> None:
        self.config = config
        self._launchers = launchers or {}
        self._log_starts: dict[str, int] = {}  # log offset at each node's latest start

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes in file order, masters first."""
        return tuple(self.config.nodes)

    def log_path(self, name: str) -> Path:
        return self.config.run_dir / f"{name}.log"

    def pid_path(self, name: str) -> Path:
        return self.config.run_dir / f"{name}.pid"

    def pids(self) -> dict[str, int]:
        """Return the process IDs of the running nodes."""
        identities = {name: ProcessIdentity.load(self.pid_path(name)) for name in self.names}
        return {
            name: identity.pid for name, identity in identities.items() if identity is not None and identity.is_running
        }

    def died(self) -> list[str]:
        """Return the nodes that have a pid file but are not running."""
        running = self.pids()
        return [name for name in self.names if name not in running and presence.exists(self.pid_path(name))]

    def is_listening(self, name: str) -> bool:
        """Return whether a process accepts connections at a node's address, even one that hangs or has no pid file."""
        try:
            socket.create_connection(split_address(self.config.nodes[name].address), CONNECT_WAIT_S).close()
        except OSError:
            return False
        return True

    def up(self, wait_s: float = UP_WAIT_S, report: Callable[[str], None] = lambda _: None) -> list[str]:
        """Start the nodes that are not running, wait until the cluster is healthy, and return the started names.

        Creates the secret if it does not exist. If a daemon exits, raises `DfsError` with its logged reason and leaves
        the other daemons running. For `wait_s` and `report`, see `wait_healthy`.
        """
        deadline = Deadline.after(wait_s)
        started = self.start_all(self.names)
        self.wait_healthy(deadline, report)
        return started

    def start_all(self, names: Collection[str]) -> list[str]:
        """Start those of the named nodes that are not running, and return their names. Does not wait for them."""
        self._check(*names)
        refuse_missing_run_files(self.config)
        self._make_directories()
        with locked(self.config.run_dir):
            running = self.pids()
            self._make_secret(running)
            if running:
                refuse_old_masters(self.config)
            started = [name for name in self.names if name in names and name not in running]
            self._check_addresses([name for name in started if name not in self._launchers])
            stuck = [name for name in started if not self._has_exited(name)]  # `down` still needs their pid files
            for name in started:
                if name not in stuck:
                    self._start(name)
        if stuck:
            raise DfsError(f"cannot start {', '.join(stuck)}: the previous process has not exited; {_STUCK_HINT}")
        return started

    def _has_exited(self, name: str) -> bool:
        identity = ProcessIdentity.load(self.pid_path(name))
        return identity is None or identity.wait_exited(KILL_WAIT_S)

    def obstacle(self) -> str:
        """Return why `up` would fail to bind an address (in use or unavailable), or an empty string."""
        running = self.pids()
        try:
            self._check_addresses([name for name in self.names if name not in running], 0.0)
        except ConfigError as error:
            return error.message
        return ""

    def down(self, grace_s: float = STOP_GRACE_S, names: Collection[str] = ()) -> list[str]:
        """Stop the named nodes (default: all) with SIGTERM, then SIGKILL after `grace_s`; return those that ran."""
        self._check(*names)
        if not presence.exists(self.config.run_dir) and not self.pids():
            return []
        self._make_directories()  # a /tmp cleaner may have removed them while the daemons were running
        with locked(self.config.run_dir):
            return self._stop([name for name in reversed(self.names) if not names or name in names], grace_s)

    def start(self, name: str) -> int:
        """Start a node unless it is running, and return its pid. Does not wait for it to become healthy."""
        self._check(name)
        refuse_missing_run_files(self.config)
        self._make_directories()
        with locked(self.config.run_dir):
            running = self.pids().get(name)
            return running if running is not None else self._start(name)

    def stop(self, name: str) -> None:
        """Stop a node gracefully and wait for it to exit."""
        self._check(name)
        with locked(self.config.run_dir):
            self._stop([name], STOP_GRACE_S)

    def kill(self, name: str, number: signal.Signals | None = None) -> None:
        """Send a signal (default: SIGKILL) to a node and, if it is fatal, wait for the exit. Safe against pid reuse."""
        number = number or signal.SIGKILL
        self._check(name)
        identity = ProcessIdentity.load(self.pid_path(name))
        if identity is None or not identity.send(number):
            raise InvalidArgument(f"cannot signal {name}: it is not running; see {self.log_path(name)}")
        if number in (signal.SIGKILL, signal.SIGTERM, signal.SIGINT):
            if not identity.wait_exited(KILL_WAIT_S if number == signal.SIGKILL else STOP_GRACE_S):
                raise Overloaded(
                    f"{name} (pid {identity.pid}) did not exit after {number.name}; see {self.log_path(name)}"
                )
            self.pid_path(name).unlink(missing_ok=True)

    def wait_healthy(
        self, deadline: Deadline, report: Callable[[str], None] = lambda _: None, *, must_settle: bool = False
    ) -> None:
        """Wait until all started nodes are healthy; at the deadline, raise `DfsError` describing the problem.

        While a master loads a large state, its progress is passed to `report`, and each advance restarts the timeout.
        With `must_settle`, also wait until the cluster is settled (dfs.admin.local.health).
        """
        wanted = [name for name in self.names if presence.exists(self.pid_path(name))]
        with self._watching(self.names, report) as check:
            wait_until_healthy(self.config, wanted, deadline, check, must_settle=must_settle)

    def wait_joined(self, names: Collection[str], deadline: Deadline, report: Callable[[str], None]) -> bool:
        """Wait like `wait_healthy` for the named nodes only; return false if too few masters run to elect a leader."""
        with self._watching(names, report) as check:
            return wait_until_joined(self.config, names, self.pids(), deadline, check)

    @contextlib.contextmanager
    def _watching(self, names: Collection[str], report: Callable[[str], None]) -> Iterator[Callable[[], bool]]:
        """Yield the `check` of a wait for the named nodes, and add the reasons in the logs to its timeout."""
        watch = StartupWatch((master.name for master in self.config.masters), self._log_since_start, report)

        def check() -> bool:
            self._raise_if_died(names)
            return watch.has_advanced()

        try:
            yield check
        except DeadlineExceeded as error:
            with_leader = masters_with_leader(self.config)
            reasons = {name: text for name, text in self.log_reasons().items() if name not in with_leader}
            raise DeadlineExceeded("\n".join([error.message, *group_by_message(reasons)])) from None

    def log_tail(self, name: str, lines: int = LOG_TAIL_LINES, *, since: int = 0) -> str:
        """Return the last lines of a node's log, ignoring anything before byte offset `since`."""
        try:
            with self.log_path(name).open("rb") as file:
                end = file.seek(0, os.SEEK_END)
                file.seek(max(since if since < end else 0, end - _LOG_TAIL_SIZE_MAX))
                return "\n".join(file.read().decode(errors="replace").splitlines()[-lines:])
        except OSError as error:
            return f"(no log: {error.strerror or error})"

    def reasons(self) -> dict[str, str]:
        """Return the logged exit reason of each node that crashed; empty if it logged none, as after SIGKILL."""
        return {name: exit_reason_in(self._last_lines(name)) for name in self.died()}

    def log_reasons(self) -> dict[str, str]:
        """Return, by node, the logged reason why it exited or cannot join the cluster, formatted for display."""
        ended = {name: f"exited: {reason}" for name, reason in self.reasons().items() if reason}
        join_failures = {name: join_failure_in(self._last_lines(name)) for name in self.pids()}
        return ended | {name: f"its log says: {text}" for name, text in join_failures.items() if text}

    def _last_lines(self, name: str) -> list[str]:
        return self._log_since_start(name).splitlines()

    def _log_since_start(self, name: str) -> str:
        return self.log_tail(name, REASON_TAIL_LINES, since=self._log_starts.get(name, 0))

    def _raise_if_died(self, names: Collection[str]) -> None:
        """Raise `DfsError` if a named node has exited, with each node's reason or the end of its log."""
        if set(names).isdisjoint(self.died()):
            return
        time.sleep(RELATED_EXITS_WAIT_S)
        reasons = {name: reason for name, reason in self.reasons().items() if name in names}
        first = f"{', '.join(reasons)} exited during cluster startup"
        if len(set(reasons.values())) == 1 and (reason := next(iter(reasons.values()))):
            raise DfsError(f"{first}: {reason}")
        lines = []
        for name, reason in reasons.items():
            if reason:
                lines.append(f"{name}: {reason}")
            else:
                words = self.log_tail(name, since=self._log_starts.get(name, 0))
                lines.append(f"{name} logged no reason; last lines of {self.log_path(name)}:\n{words}")
        raise DfsError("\n".join([f"{first}:", *lines]))

    def _check(self, *names: str) -> None:
        for name in names:
            if name not in self.config.nodes:
                raise InvalidArgument(f"{self.config.source} has no node {name!r}; it has {', '.join(self.names)}")

    def _make_directories(self) -> None:
        self.config.check_folders(*dict(self.config.misread_folders))
        for directory in (self.config.run_dir, self.config.secret_file.parent):
            try:
                missing = [known for known in (directory, *directory.parents) if not presence.exists(known)]
                for known in reversed(missing):  # `parents=True` would not apply `mode` to the parents
                    known.mkdir(mode=0o700, exist_ok=True)
            except OSError as error:
                raise ConfigError(f"cannot create directory {directory}: {error.strerror or error}") from None

    def _make_secret(self, running: Collection[str]) -> None:
        if running and not presence.exists(self.config.secret_file):  # the running daemons would reject a new secret
            raise ConfigError(
                f"secret file {self.config.secret_file} is missing but still in use by {', '.join(running)}; restore"
                " the file, or run `dfs down` and then `dfs up` to generate a new secret"
            )
        with contextlib.suppress(AlreadyExists):
            make_secret(self.config.secret_file)

    def _check_addresses(self, names: Collection[str], wait_s: float = ADDRESS_WAIT_S) -> None:
        """Raise `ConfigError` if one of the named nodes could not bind one of its addresses."""
        deadline = Deadline.after(wait_s)
        for name, address in node_addresses(self.config):
            while name in names:
                try:
                    listening_socket(address, is_bulk=False).close()
                    break
                except ConfigError as error:
                    if deadline.has_passed:
                        hint = self._own_ports_hint() if isinstance(error, AddressNotReady) else ""
                        raise ConfigError(f"{name} of {self.config.source} {error.message}{hint}") from None
                    time.sleep(_ADDRESS_POLL_S)

    def _own_ports_hint(self) -> str:
        """Return a hint with a command that moves an all-local cluster to free ports, or an empty string."""
        found = other_port_prefix([address for _, address in node_addresses(self.config)])
        if found is None:
            return ""
        file = shell_quote(str(self.config.source))
        return (
            " If another cluster is using these ports, move this one to different ports:"
            f" sed -i s/:{found[0]}/:{found[1]}/ {file}"
        )

    def _start(self, name: str) -> int:
        log = self.log_path(name)
        self._log_starts[name] = 0
        with contextlib.suppress(FileNotFoundError):
            self._log_starts[name] = log.stat().st_size
            if self._log_starts[name] > FILE_SIZE_MAX:
                log.replace(log.with_suffix(".log.1"))
                self._log_starts[name] = 0
        command = [*self._launchers.get(name, ()), *node_command(self.config, name)]
        # Block termination signals until the pid file is written, so that no daemon is left without one.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM, signal.SIGHUP})
        try:
            identity = spawn(command, {**os.environ, FILE_VARIABLE: str(log)}, log)
            identity.save(self.pid_path(name))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return identity.pid

    def _stop(self, names: Sequence[str], grace_s: float) -> list[str]:
        identities = {
            name: identity for name in names if (identity := ProcessIdentity.load(self.pid_path(name))) is not None
        }
        stopped = [name for name, identity in identities.items() if identity.send(signal.SIGTERM)]
        deadline = Deadline.after(grace_s)
        for identity in identities.values():
            if not identity.wait_exited(deadline.remaining_s()):
                identity.send(signal.SIGCONT)  # a paused process does not handle SIGTERM
                identity.send(signal.SIGKILL)
        deadline, stuck = Deadline.after(KILL_WAIT_S), []
        for name, identity in identities.items():
            if identity.wait_exited(deadline.remaining_s()):
                self.pid_path(name).unlink(missing_ok=True)
            else:
                stuck.append(f"{name} (pid {identity.pid})")
        if stuck:
            raise Overloaded(f"{', '.join(stuck)} did not exit after SIGKILL; {_STUCK_HINT}")
        return stopped


def node_addresses(config: ClusterConfig) -> list[tuple[str, str]]:
    """Return a (node name, address) pair for every listening address."""
    return [(name, address) for name, node in config.nodes.items() for address in bind_addresses(node).values()]


def dfs_command(config: ClusterConfig, *arguments: str) -> list[str]:
    """Return the command line that runs this installation of dfs on a cluster."""
    # -P keeps modules in the current directory from shadowing the standard library.
    return [sys.executable, "-P", "-m", "dfs", *arguments, "--config", str(config.source)]


def node_command(config: ClusterConfig, name: str) -> list[str]:
    return dfs_command(config, "master" if isinstance(config.nodes[name], MasterConfig) else "chunk", "--name", name)


@contextlib.contextmanager
def locked(run_dir: Path) -> Iterator[None]:
    """Exclude other processes that start or stop the cluster's nodes; raise `Overloaded` if there is one."""
    path = run_dir / "lock"
    try:
        file = os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "w")
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror or error}") from None
    with file:
        try:
            lock_file(file.fileno())
        except BlockingIOError:
            raise Overloaded(
                f"another dfs up or down is running in {run_dir}, or `dfs serve` is; try again once it has exited"
            ) from None
        try:
            yield
        finally:
            # Closing is not enough: a child that another thread has forked shares the lock until its `exec`.
            fcntl.flock(file, fcntl.LOCK_UN)


def local_log_reasons(config: ClusterConfig | None) -> dict[str, str]:
    """Return `LocalCluster.log_reasons`, or nothing without a cluster.ini or if the cluster belongs to another user."""
    try:
        return {} if config is None or not IS_LINUX else LocalCluster(config).log_reasons()
    except DfsError, OSError:
        return {}
