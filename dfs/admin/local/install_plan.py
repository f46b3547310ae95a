"""Decide what `dfs install` changes on a machine. Pure: install.py inspects the machine and applies the plan.

A plan never restarts or stops a node, replaces a secret, or changes a directory that holds data. It contains only the
steps that are still missing, so it is empty after it has been applied, and an interrupted installation can be repeated.

A replaced file is kept with the suffix `.previous`. To keep data off the root file system, a data directory on another
disk is created only once, and not while its disk is in /etc/fstab but unmounted.
"""

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dfs.admin.local.new_cluster import STATE_DIRECTORY
from dfs.config import ChunkServerConfig, ClusterConfig, MasterConfig
from dfs.errors import ConfigError, Conflict
from dfs.rules.addresses import host_of

Node = MasterConfig | ChunkServerConfig

USER: Final = "dfs"  # also the group
UNIT_DIRECTORY: Final = Path("/etc/systemd/system")
UNIT_FILES: Final = (
    "dfs-master@.service",
    "dfs-chunk@.service",
    "dfs-mount@.service",
    "dfs-pull@.service",
    "dfs-s3.service",
    "dfs-web.service",
)
PROGRAM_IN_UNITS: Final = "/opt/dfs/bin/dfs"
HIDDEN_BY_UNITS: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 - ProtectHome=, PrivateTmp=
BACKUP_SUFFIX: Final = ".previous"
HOSTS_SHOWN_MAX: Final = 10

_HEADER: Final = "# Written by `dfs install`, which replaces this file. Override settings with `systemctl edit`.\n"


@dataclass(frozen=True, slots=True)
class Entry:
    """An existing file or directory."""

    owner: str
    group: str
    mode: int
    content: bytes | None = field(default=None, repr=False)  # None for a directory
    is_empty: bool = False  # a directory without data


@dataclass(frozen=True, slots=True)
class Service:
    """The state of a systemd unit."""

    is_enabled: bool = False
    is_active: bool = False
    needs_reload: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """What to install. `config` is `config_content`, parsed at the path where the daemons read it."""

    config: ClusterConfig
    config_content: bytes
    secret: bytes = field(repr=False)
    nodes: Sequence[Node]
    program: Sequence[str]  # the command that runs dfs
    units: Mapping[str, str]  # the text of each of UNIT_FILES

    @property
    def paths(self) -> list[Path]:
        """The paths that the plan depends on."""
        data = [path for node in self.nodes for path in data_dirs(node)]
        files = [self.config.source, self.config.secret_file, *(UNIT_DIRECTORY / name for name in self.units)]
        files += [drop_in_path(node) for node in self.nodes]
        return [*files, STATE_DIRECTORY, *data, *(path.parent for path in (*files, *data))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The state of a machine before the installation."""

    has_user: bool = False
    has_group: bool = False
    entries: Mapping[Path, Entry] = field(default_factory=dict)
    services: Mapping[str, Service] = field(default_factory=dict)  # of its nodes, and of all other enabled nodes
    unmounted: Collection[Path] = ()  # mount points in /etc/fstab that are not mounted


@dataclass(frozen=True, slots=True)
class Run:
    """Run a command."""

    words: tuple[str, ...]

    def __str__(self) -> str:
        return f"run {shlex.join(self.words)}"


@dataclass(frozen=True, slots=True)
class Put:
    """Create a directory, write a file, or set the owner and mode of an existing one."""

    path: Path
    entry: Entry
    action: str  # create, replace or set

    def __str__(self) -> str:
        rights = f"{self.entry.owner}:{self.entry.group} {self.entry.mode:04o}"
        if self.action == "set":
            return f"set {self.path} to {rights}"
        if self.action == "replace":
            return f"replace {self.path} (the old file is kept as {self.path.name}{BACKUP_SUFFIX})"
        return f"create {self.path}{'/' if self.entry.content is None else ''} ({rights})"


@dataclass(slots=True)
class Plan:
    """The steps in order, the nodes that they start, and what is left to the administrator."""

    steps: list[Run | Put] = field(default_factory=list)
    started: list[Node] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def unit_name(node: Node) -> str:
    return f"dfs-{'master' if isinstance(node, MasterConfig) else 'chunk'}@{node.name}.service"


def drop_in_path(node: Node) -> Path:
    return UNIT_DIRECTORY / f"{unit_name(node)}.d" / "dfs-install.conf"


def data_dirs(node: Node) -> tuple[Path, ...]:
    return (node.data_dir,) if isinstance(node, MasterConfig) else node.data_dirs


def hidden_by_units(path: Path) -> str:
    """Return the directory above `path` that the units' sandbox hides from the daemons, or ""."""
    return next((hidden for hidden in HIDDEN_BY_UNITS if path.is_relative_to(hidden)), "")


def select_nodes(config: ClusterConfig, names: Sequence[str], own_addresses: Collection[str]) -> list[Node]:
    """Return the named nodes, or else those at `own_addresses`; raise `ConfigError` if there are none."""
    nodes = config.nodes
    if unknown := [name for name in names if name not in nodes]:
        raise ConfigError(f"{config.source} has no node {unknown[0]!r}; its nodes are {_some(list(nodes))}")
    found = [node for node in nodes.values() if (node.name in names if names else node.address in own_addresses)]
    if not found:
        hosts = _some(list(dict.fromkeys(host_of(node.address) for node in nodes.values())))
        raise ConfigError(
            f"no node in {config.source} has an address of this machine (its hosts are {hosts}); add a section for"
            " this machine, select a node with --name, or use --client on a machine that runs no node"
        )
    return found


def _some(words: Sequence[str]) -> str:
    return ", ".join(words[:HOSTS_SHOWN_MAX]) + (", …" if len(words) > HOSTS_SHOWN_MAX else "")


def plan_installation(wanted: Installation, machine: Machine, *, start: bool = True) -> Plan:
    """Return the missing steps; raise `Conflict` or `ConfigError` if the installation would be unsafe."""
    plan = Plan()
    if not machine.has_group:
        plan.steps.append(Run(("groupadd", "--system", USER)))
    if not machine.has_user:
        home = ("--home-dir", str(STATE_DIRECTORY), "--no-create-home")
        plan.steps.append(Run(("useradd", "--system", "--gid", USER, *home, "--shell", "/usr/sbin/nologin", USER)))
    plan.steps += _configuration_steps(wanted, machine)
    if wanted.nodes and STATE_DIRECTORY not in machine.entries:
        plan.steps.append(Put(STATE_DIRECTORY, Entry(USER, USER, 0o700), "create"))
    for node in wanted.nodes:
        for directory in data_dirs(node):
            _plan_data_dir(plan, node, directory, machine)
    unit_steps = list(_unit_steps(wanted, machine))
    plan.steps += unit_steps
    if unit_steps or any(service.needs_reload for service in machine.services.values()):
        plan.steps.append(Run(("systemctl", "daemon-reload")))
    _plan_services(plan, wanted, machine, {step.path for step in unit_steps}, start=start)
    return plan


def _configuration_steps(wanted: Installation, machine: Machine) -> Iterator[Put]:
    config = wanted.config
    if hidden := hidden_by_units(config.secret_file):
        raise ConfigError(f"the systemd units hide {hidden} from the daemons; set secret_file = cluster.secret")
    installed = machine.entries.get(config.secret_file)
    if installed is not None and (installed.content or b"").strip() != wanted.secret.strip():
        raise Conflict(
            f"{config.secret_file} holds a different secret, and nothing was changed. Either this machine belongs to"
            " another cluster, or one copy predates a rotation. To use the installed files, run"
            f" `dfs install --config {config.source}`"
        )
    yield from _put(machine, config.source.parent, Entry("root", USER, 0o2750))  # setgid: copies get the group
    if config.secret_file.parent not in (config.source.parent, *machine.entries):
        yield Put(config.secret_file.parent, Entry("root", USER, 0o2750), "create")
    secret = wanted.secret if installed is None else installed.content
    yield from _put(machine, config.secret_file, Entry("root", USER, 0o640, secret))
    yield from _put(machine, config.source, Entry("root", USER, 0o640, wanted.config_content))


def _put(machine: Machine, path: Path, entry: Entry) -> Iterator[Put]:
    """Yield the step that makes `path` match `entry`, if one is needed."""
    found = machine.entries.get(path)
    if found is None:
        yield Put(path, entry, "create")
    elif found.content != entry.content:
        yield Put(path, entry, "replace")
    elif (found.owner, found.group, found.mode) != (entry.owner, entry.group, entry.mode):
        yield Put(path, entry, "set")


def _plan_data_dir(plan: Plan, node: Node, directory: Path, machine: Machine) -> None:
    """Give a new data directory to the user, unless its disk may be unmounted."""
    if hidden := hidden_by_units(directory):
        raise ConfigError(
            f"the systemd units hide {hidden} from the daemons; move {directory} of {node.name} elsewhere"
        )
    found, quoted = machine.entries.get(directory), shlex.quote(str(directory))
    if found is not None and found.content is not None:
        raise Conflict(f"the data directory {directory} of {node.name} is a file")
    drop_in = machine.entries.get(drop_in_path(node))
    is_installed = drop_in is not None and _writable_line(node, directory).encode() in (drop_in.content or b"")
    if not is_installed and (unmounted := [path for path in machine.unmounted if directory.is_relative_to(path)]):
        raise Conflict(f"{unmounted[0]} is in /etc/fstab but is not mounted; mount it before installing {node.name}")
    if found is not None and found.owner == USER:
        return
    if found is not None and not found.is_empty:
        create_user = "" if machine.has_user else "dfs install --client && "
        raise Conflict(
            f"the data directory {directory} of {node.name} is not empty and belongs to {found.owner}; if it holds this"
            f" node's data, run: {create_user}chown -R {USER}:{USER} {quoted}"
        )
    if is_installed:
        plan.warnings.append(
            f"the data directory {directory} of {node.name} is missing; mount its disk or, if the disk is new, run:"
            f" install -d -o {USER} -g {USER} -m 700 {quoted}"
        )
    elif directory.parent not in machine.entries and not directory.is_relative_to(STATE_DIRECTORY):
        raise Conflict(f"{directory.parent} does not exist; mount the disk of {node.name} there, or create it")
    elif directory != STATE_DIRECTORY or found is not None:
        plan.steps += _put(machine, directory, Entry(USER, USER, 0o700))


def _unit_steps(wanted: Installation, machine: Machine) -> Iterator[Put]:
    program = " ".join(map(_quote, wanted.program))
    for name, template in wanted.units.items():
        text = _HEADER + template.replace(f"ExecStart={PROGRAM_IN_UNITS} ", f"ExecStart={program} ")
        yield from _put(machine, UNIT_DIRECTORY / name, Entry("root", "root", 0o644, text.encode()))
    for node in wanted.nodes:
        path, text = drop_in_path(node), _drop_in(node)
        if text and path.parent not in machine.entries:
            yield Put(path.parent, Entry("root", "root", 0o755), "create")
        if text or path in machine.entries:
            yield from _put(machine, path, Entry("root", "root", 0o644, _encode(_HEADER + text)))


def _drop_in(node: Node) -> str:
    """Return the unit settings for the node's data directories outside /var/lib/dfs, or "" if it has none."""
    outside = [path for path in data_dirs(node) if not path.is_relative_to(STATE_DIRECTORY)]
    if not outside:
        return ""
    # Any ancestor may be a mount point; systemd ignores an ordering against a unit that does not exist.
    mounts = dict.fromkeys(
        _mount_unit(path) for directory in outside for path in (*directory.parents[-2::-1], directory)
    )
    return f"[Unit]\nAfter={' '.join(mounts)}\n\n[Service]\n{''.join(_writable_line(node, path) for path in outside)}"


def _writable_line(node: Node, directory: Path) -> str:
    """With the prefix `-`, a chunk server starts without a missing disk. A master must not."""
    return f"ReadWritePaths={_quote(('' if isinstance(node, MasterConfig) else '-') + str(directory))}\n"


def _mount_unit(path: Path) -> str:
    """Return the name of the mount unit for `path`, as `systemd-escape --path --suffix=mount` does."""
    escaped = re.sub(rb"^\.|[^A-Za-z0-9:_./]", lambda match: b"\\x%02x" % match[0][0], _encode(str(path))[1:])
    return escaped.decode().replace("/", "-") + ".mount"


def _quote(word: str) -> str:
    """Quote one word of a unit setting."""
    word = word.replace("%", "%%")
    return '"' + re.sub(r'["\\]', r"\\\g<0>", word) + '"' if re.search(r"""[\s"'\\;]""", word) else word


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _plan_services(plan: Plan, wanted: Installation, machine: Machine, changed: Collection[Path], start: bool) -> None:
    for node in wanted.nodes:
        unit = unit_name(node)
        service = machine.services.get(unit, Service())
        if start and not service.is_enabled:
            plan.steps.append(Run(("systemctl", "enable", unit)))
        if start and not service.is_active:
            plan.steps.append(Run(("systemctl", "start", unit)))
            plan.started.append(node)
        template = UNIT_DIRECTORY / unit.replace(f"@{node.name}.", "@.")
        if service.is_active and (template in changed or drop_in_path(node) in changed):
            plan.warnings.append(f"{node.name} keeps running with its old unit until you run: systemctl restart {unit}")
    configured = {unit_name(node) for node in wanted.config.nodes.values()}
    plan.warnings += [
        f"{unit} has no section in cluster.ini; if the node was removed, run: systemctl disable --now {unit}"
        for unit in sorted(machine.services.keys() - configured)
    ]
