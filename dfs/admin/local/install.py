"""The effects of `dfs install`: inspect this machine, and apply the steps that install_plan.py decides."""

import contextlib
import importlib.metadata
import os
import shlex
import shutil
import socket
import stat
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import dfs
from dfs import config as configuration
from dfs.admin.local import install_plan as plans
from dfs.admin.local.install_plan import USER, Entry, Installation, Machine, Node, Put, Run, Service
from dfs.config import ClusterConfig, decode_text, parse_config
from dfs.errors import ConfigError, DfsError, Unsupported
from dfs.net.security.secret_file import parse_secrets
from dfs.net.sockets import is_own_address
from dfs.rules.addresses import host_of, split_address
from dfs.runtime.clock import Deadline
from dfs.runtime.data_mounts import NEW_DISK_FILE
from dfs.system import presence, users
from dfs.system.files import Sync, publish_file
from dfs.system.mounts import unescaped

COMMAND_TIMEOUT_S: Final = 180.0  # `systemctl start` waits for network-online.target, for up to two minutes
LISTEN_WAIT_S: Final = 30.0
LOOKUP_WAIT_S: Final = 10.0
POLL_S: Final = 0.5
NOBODY: Final = 65534
SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SYSTEMD_MARKER: Final = Path("/run/systemd/system")  # see sd_booted(3)
_NOT_DATA: Final = frozenset({"lost+found", NEW_DISK_FILE})
_REINSTALL: Final = "install Python 3.15 and dfs under /opt, with umask 022 (see `dfs help cluster`)"


def obstacles(program: Sequence[str]) -> list[str]:
    """Return the reasons why this process cannot install nodes that run `program`."""
    found = []
    if os.geteuid() != 0:
        found.append("only root can create the dfs user and the systemd units; run this command with sudo")
    if not presence.is_dir(SYSTEMD_MARKER):
        found.append(
            "this machine is not running systemd; run `dfs master --name NAME` and `dfs chunk --name NAME` under"
            " its service manager, or use `dfs up` for a cluster on one machine"
        )
    if problem := program_problem(program):
        found.append(f"the user {USER} cannot run this installation of dfs: {problem}; {_REINSTALL}")
    return found


def running_program() -> list[str]:
    """Return the command that runs this installation of dfs."""
    script = Path(sysconfig.get_path("scripts")) / "dfs"
    return [str(script)] if presence.is_file(script) else [sys.executable, "-m", "dfs"]


def program_problem(program: Sequence[str]) -> str:
    """Return why a daemon could not run `program`, or "". Only root can try it as another user."""
    for path in (Path(program[0]), Path(sys.executable).resolve(), Path(dfs.__file__).resolve().parent):
        if hidden := plans.hidden_by_units(path):
            return f"{path} is in {hidden}, which the systemd units hide"
    if os.geteuid() != 0:
        return ""
    uid, gid = users.find_user(USER) or (NOBODY, NOBODY)
    try:
        _run((*program, "version"), ids=(uid, gid))
    except DfsError as error:
        return error.message
    return ""


def unit_templates() -> dict[str, str]:
    """Return the units of deploy/, from a source tree or from where the wheel installed them."""
    directory = Path(dfs.__file__).parent.with_name("deploy")
    if not presence.is_file(directory / plans.UNIT_FILES[0]):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            for file in importlib.metadata.files("dfs-raft") or ():
                if file.name == plans.UNIT_FILES[0]:
                    directory = Path(file.locate()).parent
    try:
        return {name: (directory / name).read_text("utf-8") for name in plans.UNIT_FILES}
    except OSError as error:
        raise Unsupported(f"the unit {error.filename} cannot be read: {error.strerror}; reinstall dfs") from None


def own_addresses(config: ClusterConfig) -> set[str]:
    """Return the addresses in `config` that belong to this machine; raise `ConfigError` if that cannot be known."""
    addresses = {node.address for node in config.nodes.values()}
    found = {address for address in addresses if is_own_address(address, LOOKUP_WAIT_S)}
    if len(set(map(host_of, found))) > 1:
        for switch in Path("/proc/sys/net").glob("ipv[46]/ip_nonlocal_bind"):
            if switch.read_text().strip() != "0":
                raise ConfigError(f"{switch} lets this machine bind any address; select its nodes with --name")
    return found


def is_outdated(path: Path) -> bool:
    """Whether the installed cluster.ini differs from the one at `path`, and is at least as new."""
    installed = configuration.SYSTEM_CONFIG
    try:
        return installed.stat().st_mtime_ns >= path.stat().st_mtime_ns and installed.read_bytes() != path.read_bytes()
    except FileNotFoundError:
        return False


def read_installation(source: ClusterConfig, nodes: Sequence[Node]) -> Installation:
    """Read the files to install; raise `ConfigError` if they are invalid or would change their meaning in /etc/dfs."""
    content = source.source.read_bytes()
    config = parse_config(decode_text(content), configuration.SYSTEM_CONFIG)
    for node in nodes:
        directories = plans.data_dirs(config.nodes[node.name])
        if directories != plans.data_dirs(node):
            raise ConfigError(
                f"{source.source}: the data directory of {node.name} is a relative path, as for `dfs up`; write an"
                " absolute path, or create a cluster.ini with `dfs init`"
            )
        config.check_folders(*directories)
    candidates = (source.secret_file, source.source.with_name(source.secret_file.name), config.secret_file)
    secret_file = next((path for path in candidates if os.path.isfile(path)), None)  # noqa: PTH113 - ignores EACCES
    if secret_file is None:
        raise ConfigError(f"the secret file {source.secret_file} does not exist; copy it from the first machine")
    secret = secret_file.read_bytes()  # any mode is accepted, because the installation corrects it
    parse_secrets(secret, secret_file)
    return Installation(
        config=config,
        config_content=content,
        secret=secret,
        nodes=nodes,
        program=running_program(),
        units=unit_templates(),
    )


def inspect_machine(wanted: Installation) -> Machine:
    entries = {path: entry for path in wanted.paths if (entry := read_entry(path)) is not None}
    links = plans.UNIT_DIRECTORY.glob("*.wants/dfs-*@*.service")
    units = {link.name for link in links if link.name.startswith(("dfs-master@", "dfs-chunk@"))}
    units |= {plans.unit_name(node) for node in wanted.nodes}
    return Machine(
        has_user=users.find_user(USER) is not None,
        has_group=users.find_group(USER) is not None,
        entries=entries,
        services={unit: _service(unit) for unit in units} if presence.is_dir(SYSTEMD_MARKER) else {},
        unmounted=unmounted_in(Path("/etc/fstab")),
    )


def read_entry(path: Path) -> Entry | None:
    try:
        status = path.stat()
    except FileNotFoundError, NotADirectoryError:
        return None
    owner, group, mode = str(status.st_uid), str(status.st_gid), stat.S_IMODE(status.st_mode)
    with contextlib.suppress(KeyError):
        owner = path.owner()
    with contextlib.suppress(KeyError):
        group = path.group()
    if not stat.S_ISDIR(status.st_mode):
        return Entry(owner, group, mode, path.read_bytes() if stat.S_ISREG(status.st_mode) else b"")
    with os.scandir(path) as children:
        return Entry(owner, group, mode, is_empty=all(child.name in _NOT_DATA for child in children))


def unmounted_in(fstab: Path) -> list[Path]:
    """Return the mount points in `fstab` on which nothing is mounted."""
    listed, mounted = _mount_points(fstab), _mount_points(Path("/proc/self/mounts"))
    return [path for path in listed if path.is_absolute() and path != Path("/") and path.resolve() not in mounted]


def _mount_points(table: Path) -> list[Path]:
    try:
        rows = [line.split() for line in table.read_bytes().splitlines()]
    except FileNotFoundError:
        return []
    return [Path(unescaped(os.fsdecode(row[1]))) for row in rows if len(row) > 1 and not row[0].startswith(b"#")]


def _properties(unit: str) -> dict[str, str]:
    shown = _run(("systemctl", "show", "--property=ActiveState,UnitFileState,NeedDaemonReload", unit))
    return dict(line.partition("=")[::2] for line in shown.splitlines())


def _service(unit: str) -> Service:
    found = _properties(unit)
    return Service(
        is_enabled=found.get("UnitFileState") == "enabled",
        is_active=found.get("ActiveState") in ("active", "reloading"),
        needs_reload=found.get("NeedDaemonReload") == "yes",
    )


def apply_step(step: Run | Put) -> None:
    if isinstance(step, Run):
        _run(step.words)
    elif step.action == "set":
        _set_rights(step.path, step.entry)
    elif step.entry.content is None:
        _make_directory(step.path, step.entry)
    else:
        if step.action == "replace":
            write_file(step.path.with_name(step.path.name + plans.BACKUP_SUFFIX), step.path.read_bytes(), step.entry)
        write_file(step.path, step.entry.content, step.entry)


def _make_directory(path: Path, entry: Entry) -> None:
    if not presence.exists(path.parent):
        _make_directory(path.parent, entry)
    path.mkdir(mode=0o700)
    _set_rights(path, entry)


def _set_rights(file: Path | int, entry: Entry) -> None:
    shutil.chown(file, entry.owner, entry.group)
    os.chmod(file, entry.mode)  # noqa: PTH101 - it may be a descriptor


def write_file(path: Path, content: bytes, rights: Entry) -> None:
    """Write a file atomically and durably. It is private until it has its final owner and mode."""
    publish_file(path, content, Sync.FULL, set_rights=partial(_set_rights, entry=rights))


def wait_until_listening(nodes: Iterable[Node]) -> list[Node]:
    """Return the nodes that are running but do not listen after `LISTEN_WAIT_S`; raise `DfsError` if one exits."""
    waiting, deadline = list(nodes), Deadline.after(LISTEN_WAIT_S)
    while waiting and deadline.remaining_s() > 0:
        time.sleep(POLL_S)
        silent = [node for node in waiting if not _is_listening(node.address)]
        for unit in map(plans.unit_name, waiting):
            if not _service(unit).is_active:
                raise DfsError(f"{unit} is installed, but exited after it started; see `journalctl -u {unit}`")
        waiting = silent
    return waiting


def _is_listening(address: str) -> bool:
    try:
        socket.create_connection(split_address(address), timeout=1).close()
    except OSError:
        return False
    return True


def _run(words: Sequence[str], ids: tuple[int, int] | None = None) -> str:
    """Run a command in a clean environment, optionally with another UID and GID; return its output."""
    user, group = ids or (None, None)
    try:
        done = subprocess.run(  # noqa: S603 - no shell
            words,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=COMMAND_TIMEOUT_S,
            cwd="/",
            env={"PATH": SYSTEM_PATH},
            user=user,
            group=group,
            extra_groups=None if ids is None else [],
        )
    except subprocess.TimeoutExpired:
        raise DfsError(f"`{shlex.join(words)}` did not finish within {COMMAND_TIMEOUT_S:g} s") from None
    except OSError as error:
        raise DfsError(f"`{shlex.join(words)}` cannot be run: {error.strerror}") from None
    if done.returncode:
        reason = " ".join(done.stderr.strip().splitlines()[-2:]) or f"exit code {done.returncode}"
        raise DfsError(f"`{shlex.join(words)}` failed: {reason}")
    return done.stdout
