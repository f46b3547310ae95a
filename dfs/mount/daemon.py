"""The process that serves one mounted folder: from its start to the last commit after the folder is gone."""

from __future__ import annotations

import contextlib
import errno
import gc
import json
import os
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple, NoReturn

from dfs import __version__
from dfs.client import ClusterAccess
from dfs.errors import (
    AlreadyExists,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotADirectory,
    NotFound,
    NotLeader,
    Overloaded,
)
from dfs.log import configure, get_logger
from dfs.mount import protocol as k
from dfs.mount.cluster import MountClient
from dfs.mount.device import ROOT, UNMOUNT_WAIT_S, detach, mount, mounts, set_readahead
from dfs.mount.folder import Folder
from dfs.mount.holder import RESTARTING, TRIAL, Held, Holder, new_held, python
from dfs.mount.notes import Notes
from dfs.mount.options import MountOptions
from dfs.mount.server import Server, begin, notify
from dfs.net.auth import ClusterKey
from dfs.system.signals import handled

READY: Final = b"ready"
ASK_AGAIN_S: Final = 1.0  # between two attempts to reach a cluster that is waited for
SAY_AGAIN_S: Final = 60.0  # between two lines in the log about it
# Only mount(2) needs these options. A release that does not know one would refuse to take over after a downgrade.
_NOT_HANDED_OVER: Final = ("follows_symlinks", "is_remount", "selinux")
_MAY_PASS: Final = (ConnectionFailed, DeadlineExceeded, NoQuorum, NotLeader, Overloaded)

log = get_logger(__name__)


def check_folder(folder: Path, *, is_fake: bool = False) -> Path:
    """Return the full path of a folder that something can be mounted on. One that is missing is made, and a mount whose
    server has died is taken away."""
    folder = Path(os.path.realpath(folder))
    if folder == ROOT:
        raise InvalidArgument("'/' holds this machine's own files; mount the cluster on a folder in it")
    if any(found.folder == folder for found in mounts()):
        if not _is_dead(folder):
            raise AlreadyExists(f"{str(folder)!r} is mounted already; `dfs umount` takes it away")
        if is_fake:
            return folder
        detach(folder)
    try:
        if not is_fake:
            folder.mkdir(exist_ok=True)
        mode = (folder if os.path.lexists(folder) else folder.parent).stat().st_mode
    except FileNotFoundError:
        raise NotFound(f"there is no folder {str(folder.parent)!r} to make {folder.name!r} in") from None
    except FileExistsError:
        mode = 0
    if not stat.S_ISDIR(mode):
        raise NotADirectory(f"{str(folder)!r} is not a folder; only on one can be mounted")
    return folder


def _is_dead(folder: Path) -> bool:
    """Return whether the server of a mounted folder is gone; one whose cluster does not answer is not."""
    try:
        folder.stat()
    except OSError as error:  # "Transport endpoint is not connected"
        return error.errno == errno.ENOTCONN
    return False


class Task(NamedTuple):
    """What is mounted where; `log_file` None: events go to the standard error."""

    access: ClusterAccess
    path: str
    folder: Path
    options: MountOptions
    log_file: Path | None
    source: str = ""  # for the mount table, instead of CLUSTER:PATH

    def to_text(self, held: Held) -> str:
        """Return this as an argument of `main`."""
        access = asdict(self.access) | {"secret_file": str(self.access.secret_file)}
        kept = {"memory": held.memory, "device": held.device, "is_ending": held.is_ending}
        log_file = None if self.log_file is None else str(self.log_file)
        options = {name: value for name, value in asdict(self.options).items() if name not in _NOT_HANDED_OVER}
        known = {"path": self.path, "folder": str(self.folder), "options": options, "log": log_file}
        return json.dumps({"access": access, "held": kept, **known})

    @classmethod
    def from_text(cls, text: str) -> tuple[Task, Held]:
        known = json.loads(text)
        access = known["access"]
        task = cls(
            ClusterAccess(access["cluster"], tuple(access["masters"]), Path(access["secret_file"])),
            known["path"],
            Path(known["folder"]),
            MountOptions(**known["options"]),
            None if known["log"] is None else Path(known["log"]),
        )
        return task, Held(**known["held"], can_resend=True)


def _check_needs(task: Task) -> None:
    """Raise when a server would wait for itself: for files below the folder that the next one reads when it begins."""
    for path in (Path(sys.prefix), task.access.secret_file, task.log_file):
        if path is not None and Path(os.path.realpath(path)).is_relative_to(task.folder):
            raise InvalidArgument(f"{str(task.folder)!r} cannot be mounted on: dfs itself needs {str(path)!r} in there")


def serve(
    task: Task,
    ready: Callable[[], None],
    leave: Callable[[], None] = lambda: None,
    *,
    waiting: Callable[[DfsError], None] = lambda _error: None,
) -> int:
    """Mount a folder, and serve it until it is unmounted; return the exit status.

    `ready` is called when programs can use it, `leave` in the process that stays behind its servers, and `waiting` once
    when the cluster does not answer and is waited for. Ctrl-C and SIGTERM take the folder away; what was written is
    committed.
    """
    _check_needs(task)
    configure("mount", str(task.folder), "info", task.log_file)
    access = replace(task.access, secret_file=task.access.secret_file.absolute())  # this process leaves the directory
    return _hold(task._replace(access=access), new_held(), ready, leave, waiting)


def _hold(
    task: Task,
    held: Held,
    ready: Callable[[], None],
    leave: Callable[[], None] = lambda: None,
    waiting: Callable[[DfsError], None] = lambda _error: None,
) -> int:

    def work(held: Held) -> None:
        try:
            _serve(task, held, ready, waiting)
        except Exception:
            if not held.is_first:  # nobody reads its standard error
                log.exception("mount_server_failed")
            raise

    holder = Holder(work, lambda held: [*python("dfs.mount.daemon"), task.to_text(held)], held)
    return holder.hold(leave)


def _reach(client: MountClient, *, is_patient: bool, waiting: Callable[[DfsError], None]) -> None:
    """Return when the cluster has answered, so that whoever mounts hears now whether it does; see `is_patient`."""
    said_s: float | None = None
    while True:
        try:
            client.require_attributes()
        except _MAY_PASS as error:
            if not is_patient:
                raise
            if said_s is None:
                waiting(error)
            if said_s is None or time.monotonic() - said_s >= SAY_AGAIN_S:
                said_s = time.monotonic()
                log.warning("cluster_not_ready", reason=error.message, action="trying again until it answers")
            time.sleep(ASK_AGAIN_S)
        else:
            return


def _serve(task: Task, held: Held, ready: Callable[[], None], waiting: Callable[[DfsError], None]) -> None:
    """Be one server of the folder."""
    gc.disable()  # nothing of what is taken over is garbage; to look for it would take longer than all else
    notes, options, folder, holder = Notes(held.memory), task.options, task.folder, os.getppid()

    def restart() -> None:
        """Let the next server begin; who asked for it hears from that one."""
        if os.getppid() != holder:
            raise OSError(errno.EOPNOTSUPP, "the process that would start it is gone")
        os.kill(holder, RESTARTING)

    with MountClient(task.access, timeout_s=options.timeout_s, notes=notes.calls) as client:
        if held.is_first:
            _reach(client, is_patient=options.is_patient, waiting=waiting)
            fd = mount(folder, task.source or f"{task.access.cluster}:{task.path}", options)
        else:
            fd = held.device
        locks = k.LOCKS if options.has_locks else k.NOTHING
        try:
            features = begin(fd, locks) if held.is_first else k.WANTED  # a successor reads them from the notes
            can_resend = k.Feature.HAS_RESEND in features if held.is_first else held.can_resend
            memory_size, notifying = options.memory_size, partial(notify, fd)
            content = Folder(
                client,
                task.path,
                memory_size=memory_size,
                notify=notifying,
                is_async=options.is_async,
                notes=notes,
                features=features,
            )
            server = Server(fd, content, restart=restart if can_resend else None)
            gc.freeze()
            gc.enable()
            if held.is_first:
                set_readahead(folder)
                held.hand_over(fd, can_resend=can_resend)
        except BaseException:
            if held.is_first:
                detach(folder)
            raise
        log.info("mounted", folder=folder, path=task.path, holder_pid=holder, pid=os.getpid())
        if held.is_first and not can_resend:
            log.warning("mount_has_one_server", effect="should it die, the folder has to be mounted again")
        for number in (signal.SIGTERM, signal.SIGINT):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, _stop)
        try:
            server.start(is_successor=not held.is_first)
            if held.is_first:
                ready()
            if held.is_ending:
                raise SystemExit
            server.run()
        except SystemExit:
            with contextlib.suppress(OSError):
                detach(folder)
            server.run(UNMOUNT_WAIT_S)
        log.info("unmounted", folder=folder)  # the device stays open: threads would use its number for another file


def _stop(_number: int, _frame: object) -> NoReturn:
    """End the server in good order; what was written is committed first, so further signals change nothing."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    raise SystemExit


def in_background(work: Callable[[Callable[[], None], Callable[[], None]], int]) -> int:
    """Run `work` in a process of its own; return when it calls the first function that it is given, or has ended.

    The return value is its exit status, 0 when it goes on. Errors until then go to the standard error of this process.
    A process that `work` forks calls the second function when it has nothing to say. Call this before anything starts a
    thread.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # who started this may ignore it; then there would be no exit status
    reader, writer = os.pipe()
    pid = os.fork()
    if pid:
        os.close(writer)
        with _passed_on(pid), os.fdopen(reader, "rb") as pipe:
            if pipe.read() == READY:
                return 0
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) or 1
    os.close(reader)
    os.setsid()

    def leave() -> None:
        os.chdir("/")
        nothing = os.open(os.devnull, os.O_RDWR)
        for number in range(3):
            os.dup2(nothing, number)
        os.close(nothing)
        os.close(writer)

    def ready() -> None:
        os.write(writer, READY)
        leave()

    return work(ready, leave)


@contextlib.contextmanager
def _passed_on(pid: int) -> Iterator[None]:
    """Let a signal that is to end this process end that one: nothing may be mounted later that was given up."""

    def pass_on(number: int, _frame: FrameType | None) -> None:
        given_up.append(number)
        os.kill(pid, signal.SIGTERM)

    given_up: list[int] = []
    try:
        with handled(pass_on):
            yield
    finally:
        if given_up:
            signal.raise_signal(given_up[0])


def main() -> int:
    """Go on as the process that stays behind the servers of a folder, whose program was replaced."""
    task, held = Task.from_text(sys.argv[1])
    configure("mount", str(task.folder), "info", task.log_file)
    if sys.argv[2:] == [TRIAL]:
        ClusterKey.load(task.access.secret_file, task.access.cluster)  # as each server does
        return 0
    for descriptor in (held.memory, held.device):
        os.set_inheritable(descriptor, False)
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())
    log.info("mount_restarted", version=__version__, pid=os.getpid())
    return _hold(task, held, lambda: None)


if __name__ == "__main__":
    sys.exit(main())
