"""Parse and validate cluster.ini, the file that describes a cluster to all nodes and clients.

This module defines the keys, their defaults and units, and the constraints between them. It does not check that
configured addresses and directories exist, with one exception: a suspicious directory name is accepted if the directory
exists, but no daemon creates it.

Every error names the file, the section and the key, and states what is allowed. Valid but risky settings, such as an
even number of masters, are listed in `ClusterConfig.warnings` for `dfs up` and the daemons to report.

The format is INI because the keys are flat and people edit the file by hand; YAML and TOML would only add indentation
and quoting pitfalls. There are no variables and no environment overrides, so the file alone defines the cluster.
"""

from __future__ import annotations

import codecs
import configparser
import errno
import os.path
import queue
import re
import threading
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import combinations
from pathlib import Path
from typing import Final, Literal, NoReturn, TypeVar, get_args

from dfs.errors import ConfigError
from dfs.paths import configured_path, to_local
from dfs.rules.addresses import NOT_IN_ADDRESS, RACK_UNSET, is_one_machine, split_address
from dfs.rules.formatting import count_text

# Three masters and four chunk servers on loopback. In the repository, this is a symbolic link to cluster.ini.
DEFAULT_CONFIG: Final = Path(__file__).with_name("config_default.ini")  # the template for `dfs up`

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

SEARCH_TIMEOUT_S = 30.0  # for finding ./cluster.ini
CONFIG_SIZE_MAX = 4 * MIB  # enough for thousands of chunk servers; a larger file is not a cluster.ini
MASTERS_MAX = 9  # each write waits for a majority, so more masters only add latency
FSYNC_WARNING: Final = "fsync = no: a power failure may lose acknowledged writes"
CHUNK_SERVERS_MAX = 10_000  # one leader cannot handle more heartbeats per second
DATA_DIRS_MAX = 64  # disks of one chunk server
REPLICATION_MAX = 16  # a test checks that this equals dfs.net.messages.REPLICATION_MAX
SESSION_EXPIRY_MIN_S = 1200.0  # twice the time for which a client retries an unanswered call
CHUNK_SIZE_UNIT = 64 * KIB  # one checksum block
CHUNK_SIZE_MAX = 256 * MIB  # the largest payload of a frame
RATE_MAX = 1024 * GIB  # bytes per second; a higher value is a typo
DURATION_MAX_S = 3650 * 86400.0  # ten years; a higher value is a typo
COMPLIANCE_MAX_S = 36525 * 86400.0  # 100 years, as in S3
SCRUB_RATE_MIN = 64 * KIB  # one block per second
TYPO_LIKENESS = 0.8  # the difflib similarity above which a word counts as a typo of a known one
ELECTION_TIMEOUT_MIN_S = 0.05  # a shorter timeout causes endless elections on a busy machine

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")  # of a cluster, a node, a rack
_QUANTITY = re.compile(r"(\d{1,15}(?:\.\d{1,6})?)\s*([A-Za-z]*)", re.ASCII)
_SIZE_UNITS = {"B": 1, "KiB": KIB, "MiB": MIB, "GiB": GIB, "TiB": 1024 * GIB}
_DURATION_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
ANY_ADDRESS = frozenset({"0.0.0.0", "::"})  # noqa: S104 - bound only if configured
_QUOTES: Final = {'"': '"', "'": "'", "“": "”", "„": "“", "‘": "’"}
_WIDE_SPACES: Final = dict.fromkeys(map(ord, "\xa0\u2007\u2009\u202f"), " ")  # pasted from web pages, before units
BYTE_ORDER_MARKS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_INVALID_PATHS: Final = {  # values that are valid paths but are almost certainly mistakes
    "a URI": r"://",
    "a variable": r"^[$%]|\$[{(]",
    "text with an unmatched quote": r"""^["'“„‘]|["'”“’]$""",
    "a list or a comment with semicolons": r";",
    "a list": r"^[\[({]",
}
_SUSPICIOUS_PATHS: Final = {  # also suspicious, but in use by some clusters: accepted if they exist, never created
    "a variable": r"\$[A-Za-z_]|%\(|/%",
    "a comment": r"#\s|\s//",
    "a key on an indented line": r"^(?:address|rack|metrics_address)\s*[=:]",
    "a list": r"^-\s",
    "a placeholder": r"<.+>",
    "a pattern": r"[*?|]|\{[^}]*$|\{\w+\.\.|\[\w-\w\]",
    "a Windows path or a continued line": r"\\",
    "several paths": r"\s\.{0,2}/|[,，、]",
    "several paths or a path on another machine": r":/",
    "text with an invisible character": r"[\x00-\x1f\x7f-\xa0\xad\u200b\u200e\u200f\u2028-\u202f\u2060\ufeff]",
}
_EVERY_ADDRESS: Final = re.compile(r"[0:]+|0+(?:\.0+)*")  # 0, 00.0.0.0, 0:0:0:0:0:0:0:0
_THOUSANDS: Final = re.compile(r"([1-9]\d{0,2})\.(\d{3})(?=\D|$)(.*)", re.ASCII)
_OCTAL: Final = re.compile(r"[\d.]*\b0+(?:[89]|[1-9]\d)[\d.]*", re.ASCII)  # resolvers read 010.0.0.1 as 8.0.0.1
_MASTER_KEYS = ("address", "raft_address", "data_dir", "metrics_address", "listen_address", "raft_listen_address")
_CHUNK_KEYS = ("address", "data_dirs", "rack", "metrics_address", "listen_address")

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterConfig:
    """One `[master:NAME]` section. Each address is `host:port`."""

    name: str
    address: str  # clients and chunk servers connect here
    raft_address: str  # the other masters connect here
    data_dir: Path
    metrics_address: str = ""  # the HTTP address for metrics; "" disables them
    listen_address: str = ""  # bound instead of `address`
    raft_listen_address: str = ""  # bound instead of `raft_address`

    @property
    def bind_address(self) -> str:
        return self.listen_address or self.address

    @property
    def raft_bind_address(self) -> str:
        return self.raft_listen_address or self.raft_address


@dataclass(frozen=True, slots=True, kw_only=True)
class ChunkServerConfig:
    """One `[chunk:NAME]` section. Each data directory should be on its own disk."""

    name: str
    address: str
    data_dirs: tuple[Path, ...]
    rack: str = RACK_UNSET
    metrics_address: str = ""
    listen_address: str = ""  # bound instead of `address`

    @property
    def bind_address(self) -> str:
        return self.listen_address or self.address


def bind_addresses(node: MasterConfig | ChunkServerConfig) -> dict[str, str]:
    """Return the addresses on which a node listens, by the key that sets each."""
    found = {"listen_address" if node.listen_address else "address": node.bind_address}
    if isinstance(node, MasterConfig):
        found["raft_listen_address" if node.raft_listen_address else "raft_address"] = node.raft_bind_address
    if node.metrics_address:
        found["metrics_address"] = node.metrics_address
    return found


DiskRate = Literal["repair_rate", "balance_rate", "scrub_rate"]
DISK_RATES: tuple[DiskRate, ...] = get_args(DiskRate)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """A validated cluster.ini. Durations are in seconds, sizes are in bytes, and paths are absolute."""

    source: Path
    name: str
    secret_file: Path
    run_dir: Path
    masters: tuple[MasterConfig, ...]
    chunk_servers: tuple[ChunkServerConfig, ...]
    replication: int = 3
    replicas_min: int = 0  # replicas required for a write to succeed; 0 = two, or one in a single-server cluster
    chunk_size: int = 64 * MIB
    disk_reserve: int = 1 * GIB  # a data directory with less free space accepts no new chunks
    disk_sleep: bool = False  # whether chunk servers leave idle data disks alone, so that they can spin down
    fsync: bool = True
    local_reads: bool = True  # whether a chunk server passes file descriptors to clients on its machine
    old_clients: bool = False  # whether masters accept feature level 1 clients after the upgrade
    encrypt: bool = False  # whether connections use TLS and daemons refuse plaintext
    wait_for_chunk_servers: bool = False  # whether started masters wait without limit for their state to be confirmed
    hard_mounts: bool = False  # whether mounts wait through an outage by default
    heartbeat_interval_s: float = 1.0
    dead_after_s: float = 10.0
    repair_after_s: float = 60.0
    repair_rate: int = 100 * MIB  # bytes per second that one server may receive for repair; 0 = no limit
    balance: bool = True  # whether the leader rebalances chunk servers automatically
    balance_rate: int = 20 * MIB  # like repair_rate, for rebalancing
    compaction: bool = True  # whether the leader compacts in the background
    compaction_rate: int = 20 * MIB  # bytes per second that background compaction may copy; 0 = no limit
    compaction_interval_s: float = 15.0  # pause between background passes
    compaction_min_gain: int = 256 * 1024  # bytes that a background pass must be worth
    erasure_rate: int = 50 * MIB  # bytes of data per second that are converted to erasure groups; 0 = no limit
    trash_keep_s: float = 3 * 86400.0
    compliance_max_s: float = 3653 * 86400.0  # ten years
    compliance_consent: bool = False  # whether access keys need the administrator's consent for compliance mode
    garbage_grace_s: float = 600.0
    orphan_grace_s: float = 86400.0
    backup_interval_s: float = 3600.0  # between metadata backups; 0 = never
    backup_count: int = 3  # metadata backups that are kept, including the newest
    export_keep_s: float = 25 * 3600.0  # how long the chunks that an export references are kept
    scrub_period_s: float = 14 * 86400.0  # each replica is verified once per period; 0 = never
    scrub_rate: int = 10 * MIB  # the scrubber's read limit in bytes per second
    session_expiry_s: float = 3600.0
    token_lifetime_s: float = 3600.0
    client_timeout_s: float = 30.0
    election_timeout_min_s: float = 0.5
    election_timeout_max_s: float = 1.0
    unset_rates: frozenset[str] = frozenset()  # the DISK_RATES that the file omits; their defaults apply per disk
    misread_folders: tuple[tuple[Path, str], ...] = ()  # suspicious missing directories, and what each resembles
    warnings: tuple[str, ...] = ()

    def server_rate(self, key: DiskRate, disk_count: int) -> int:
        """Return a rate for a server with `disk_count` working disks: the configured one, or the default per disk."""
        rate: int = getattr(self, key)
        return rate * max(1, disk_count) if key in self.unset_rates else rate

    def check_folders(self, *directories: Path) -> None:
        """Raise `ConfigError` if a configured directory does not exist and its name looks like a syntax mistake.

        Call this before creating the directories. Clients and nodes on other machines do not call it, because the
        directory may exist on the machine that uses it.
        """
        for directory, looks_like in self.misread_folders:
            if directory in directories:
                raise ConfigError(
                    f"{self.source}: '{directory}' does not exist and looks like {looks_like}; write a plain path"
                    " (separate several with commas), or create the directory yourself if the name is intended"
                )

    @property
    def nodes(self) -> dict[str, MasterConfig | ChunkServerConfig]:
        """All nodes by name, masters first."""
        found: tuple[MasterConfig | ChunkServerConfig, ...] = (*self.masters, *self.chunk_servers)
        return {node.name: node for node in found}

    def master(self, name: str) -> MasterConfig:
        """Return the master called `name`; raise `ConfigError` that lists the known names."""
        return _named(self.source, "master", self.masters, name)

    def chunk_server(self, name: str) -> ChunkServerConfig:
        """Return the chunk server called `name`; raise `ConfigError` that lists the known names."""
        return _named(self.source, "chunk", self.chunk_servers, name)


def directory_reason(error: OSError) -> str:
    """Describe why a daemon cannot use one of its directories, with a hint for common causes."""
    reason = error.strerror or str(error)
    if error.errno == errno.EROFS:
        reason += " (if the disk is not mounted read-only, add the directory to ReadWritePaths in the daemon's unit;"
        reason += " see 'Disks under systemd' in `dfs help reference/deployment`)"
    elif error.errno == errno.EACCES:
        reason += " (it must be owned by the user that runs the daemon)"
    return reason


NodeT = TypeVar("NodeT", MasterConfig, ChunkServerConfig)


def _named(source: Path, kind: str, nodes: tuple[NodeT, ...], name: str) -> NodeT:
    for node in nodes:
        if node.name == name:
            return node
    known = [node.name for node in nodes]
    listed = ", ".join(known[:20]) + (" …" if len(known) > 20 else "") if known else "none"
    hint = did_you_mean(name, known)
    raise ConfigError(f"{source}: there is no section [{kind}:{name}]; known names: {listed}{hint}")


# --- values ---------------------------------------------------------------------------------------


def parse_size(text: str) -> int:
    """Parse a size such as `64 MiB` into bytes; raise `ConfigError`. The unit is required."""
    number, scale = _quantity(text, _SIZE_UNITS, "size", "64 MiB")
    size = number * scale
    if size != int(size):
        raise ConfigError(f"the size {text!r} is not a whole number of bytes")
    return int(size)


def parse_duration(text: str, limit_s: float = DURATION_MAX_S) -> float:
    """Parse a duration such as `10 s` into seconds; raise `ConfigError`. The unit is required."""
    number, scale = _quantity(text, _DURATION_UNITS, "duration", "10 s")
    seconds = number * scale
    if seconds > limit_s:
        raise ConfigError(f"the duration {text!r} exceeds the limit of {limit_s / 86400:g} d")
    return seconds


def _quantity(text: str, units: Mapping[str, float], what: str, example: str) -> tuple[float, float]:
    allowed = " ".join(units)
    match = _QUANTITY.fullmatch(text.strip())
    if match is None:
        number = "number with a decimal point, not a comma," if "," in text else "number"
        raise ConfigError(f"{text!r} is not a {what}; write a {number} and a unit ({allowed}), for example {example}")
    number, unit = match.groups()
    if not unit:
        raise ConfigError(f"the {what} {text!r} has no unit; add one of {allowed}, for example {example}")
    if unit not in units:
        folded = {known.lower(): known for known in units} | {"kb": "KiB", "mb": "MiB", "gb": "GiB", "tb": "TiB"}
        meant = folded.get(unit.lower(), "")
        hint = f"; did you mean {meant}?" if meant in units else ""
        raise ConfigError(f"the unit {unit!r} of the {what} {text!r} is unknown; allowed: {allowed}{hint}")
    return float(number), units[unit]


def parse_rate(text: str) -> int:
    """Parse a rate such as `100 MiB/s`, or `0` for no limit, into bytes per second; raise `ConfigError`."""
    size, slash, per = (part.strip() for part in text.partition("/"))
    if not slash and text.strip() == "0":
        return 0
    if not slash or per != "s":
        raise ConfigError(f"{text!r} is not a rate; write a size per second, for example 100 MiB/s, or 0 for no limit")
    rate = parse_size(size)
    if rate > RATE_MAX:
        raise ConfigError(f"the rate {text!r} exceeds the limit of {RATE_MAX // GIB} GiB/s; write 0 for no limit")
    return rate


def way_to_start(addresses: Iterable[str], unit: str = "dfs-master@NAME") -> str:
    """Return the command to suggest for starting these nodes: `dfs up` on one machine, otherwise systemctl."""
    return "`dfs up`" if is_one_machine(addresses) else f"`systemctl start {unit}`"


def node_name(text: str) -> str:
    if not NAME.fullmatch(text):
        raise ConfigError(f"{text!r} is not a valid name; use 1 to 64 letters, digits, dots, dashes and underscores")
    return text


def _boolean(text: str) -> bool:
    if text.lower() not in BOOLEANS:
        raise ConfigError(f"{text!r} is neither true nor false")
    return BOOLEANS[text.lower()]


def _count(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not (text.isascii() and text.isdigit() and low <= int(text[:12]) <= high):
            raise ConfigError(f"{text!r} is not a number from {low} to {high}")
        return int(text)

    return parse


def _chunk_size(text: str) -> int:
    size = parse_size(text)
    if not CHUNK_SIZE_UNIT <= size <= CHUNK_SIZE_MAX or size % CHUNK_SIZE_UNIT:
        raise ConfigError(f"a chunk size must be a multiple of 64 KiB from 64 KiB to 256 MiB, not {text!r}")
    return size


def _scrub_rate(text: str) -> int:
    rate = parse_rate(text) if "/" in text else parse_size(text)
    if rate < SCRUB_RATE_MIN:
        raise ConfigError(f"{text!r} is too low; write at least 64 KiB/s, or set scrub_period to 0 s")
    return rate


def _positive_duration(text: str) -> float:
    seconds = parse_duration(text)
    if seconds <= 0:
        raise ConfigError(f"{text!r} must be longer than 0 s")
    return seconds


CLUSTER_VALUES: dict[str, tuple[str, Callable[[str], object]]] = {  # key in the file -> (field, parser)
    "name": ("name", node_name),
    "replication": ("replication", _count(1, REPLICATION_MAX)),
    "replicas_min": ("replicas_min", _count(0, REPLICATION_MAX)),
    "chunk_size": ("chunk_size", _chunk_size),
    "disk_reserve": ("disk_reserve", parse_size),
    "disk_sleep": ("disk_sleep", _boolean),
    "fsync": ("fsync", _boolean),
    "local_reads": ("local_reads", _boolean),
    "old_clients": ("old_clients", _boolean),
    "encrypt": ("encrypt", _boolean),
    "wait_for_chunk_servers": ("wait_for_chunk_servers", _boolean),
    "hard_mounts": ("hard_mounts", _boolean),
    "heartbeat_interval": ("heartbeat_interval_s", _positive_duration),
    "dead_after": ("dead_after_s", _positive_duration),
    "repair_after": ("repair_after_s", _positive_duration),
    "repair_rate": ("repair_rate", parse_rate),
    "balance": ("balance", _boolean),
    "balance_rate": ("balance_rate", parse_rate),
    "compaction": ("compaction", _boolean),
    "compaction_rate": ("compaction_rate", parse_rate),
    "compaction_interval": ("compaction_interval_s", _positive_duration),
    "compaction_min_gain": ("compaction_min_gain", parse_size),
    "erasure_rate": ("erasure_rate", parse_rate),
    "trash_keep": ("trash_keep_s", parse_duration),
    "compliance_max": ("compliance_max_s", lambda text: parse_duration(text, COMPLIANCE_MAX_S)),
    "compliance_consent": ("compliance_consent", _boolean),
    "garbage_grace": ("garbage_grace_s", parse_duration),
    "orphan_grace": ("orphan_grace_s", _positive_duration),
    "backup_interval": ("backup_interval_s", parse_duration),
    "backup_count": ("backup_count", _count(1, 64)),
    "export_keep": ("export_keep_s", parse_duration),
    "scrub_period": ("scrub_period_s", parse_duration),
    "scrub_rate": ("scrub_rate", _scrub_rate),
    "session_expiry": ("session_expiry_s", _positive_duration),
    "token_lifetime": ("token_lifetime_s", _positive_duration),
    "client_timeout": ("client_timeout_s", _positive_duration),
    "election_timeout_min": ("election_timeout_min_s", _positive_duration),
    "election_timeout_max": ("election_timeout_max_s", _positive_duration),
}
_CLUSTER_PATHS = ("secret_file", "run_dir")


# --- the file -------------------------------------------------------------------------------------

SYSTEM_CONFIG = Path("/etc/dfs/cluster.ini")  # used by the systemd units (docs/admin/cluster.md)


def find_config(explicit: str | None, environ: Mapping[str, str], cwd: Path) -> Path | None:
    """Return the path from `--config`, else `DFS_CONFIG`, else ./cluster.ini if it exists, else None.

    An explicitly named file is returned even if it is missing, so that `load_config` reports the error.
    """
    for named in (explicit, environ.get("DFS_CONFIG")):
        if named:
            return cwd / named
    here = cwd / "cluster.ini"
    try:
        return here if _is_file(here) else None
    except PermissionError:  # for example `sudo -u alice dfs …` in root's home directory
        return None


def _is_file(path: Path) -> bool:
    """Like `Path.is_file`, with a timeout. On a hard mount, `dfs up` would wait for the cluster that it is to start."""
    outcomes: queue.SimpleQueue[bool | OSError] = queue.SimpleQueue()

    def test() -> None:
        try:
            outcomes.put(path.is_file())
        except OSError as error:
            outcomes.put(error)

    thread = threading.Thread(target=test, daemon=True)
    try:
        thread.start()
    except RuntimeError:  # at the limit of threads
        return path.is_file()
    thread.join(SEARCH_TIMEOUT_S)
    if outcomes.empty():
        raise ConfigError(f"the current directory {path.parent} does not respond; change to another one")
    if isinstance(outcome := outcomes.get(), OSError):
        raise outcome
    return outcome


def load_config(path: Path | str) -> ClusterConfig:
    """Load and validate the configuration in `path`; raise a `ConfigError` that names file, section and key."""
    source = Path(path).absolute()
    try:
        with source.open("rb") as file:
            data = file.read(CONFIG_SIZE_MAX + 1)
    except OSError as error:
        reason = error.strerror or error
        raise ConfigError(
            f"cannot read the cluster configuration {source}: {reason}; specify one with --config or DFS_CONFIG"
        ) from None
    if len(data) > CONFIG_SIZE_MAX:
        raise ConfigError(f"{source}: larger than {CONFIG_SIZE_MAX} bytes; is this a cluster.ini?")
    try:
        text = decode_text(data)
    except ConfigError as error:
        raise ConfigError(f"{source}: {error.message}") from None
    return parse_config(text, source)


def decode_text(data: bytes) -> str:
    """Decode a UTF-8 or UTF-16 file and normalize its line endings; raise `ConfigError` for other encodings."""
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"not UTF-8 at byte {error.start} (line {line}); save it as UTF-8") from None
    if "\0" in text:
        raise ConfigError("contains NUL characters, like UTF-16 without a byte-order mark; save it as UTF-8")
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    return re.sub(r"^\ufeff+", "", text, flags=re.MULTILINE)  # extra BOMs from re-saving or concatenating files


def parse_config(text: str, source: Path) -> ClusterConfig:
    """Parse and validate `text`. `source` is named in errors, and relative paths start at its directory."""
    parser = configparser.ConfigParser(
        interpolation=None, default_section="\0", inline_comment_prefixes=("#",), empty_lines_in_values=False
    )
    parser.optionxform = str  # type: ignore[assignment,method-assign] # keys are case-sensitive: one spelling each
    try:
        parser.read_string(text, source=str(source))
    except configparser.Error as error:
        raise ConfigError(f"{source}: {_syntax(error, text)}") from None
    reader = _Reader(source, parser)
    cluster, masters, chunk_servers = reader.sections()
    values = reader.cluster(cluster)
    config = ClusterConfig(
        source=source,
        masters=tuple(reader.master(section) for section in masters),
        chunk_servers=tuple(reader.chunk_server(section) for section in chunk_servers),
        **values,  # type: ignore[arg-type] # each parser of CLUSTER_VALUES returns the type of its field
    )
    check_cluster(config)
    check_nodes(config)
    unknown = "is not known and is ignored; it is misspelt or belongs to a newer release"
    found = [*(f"{what} {unknown}" for what in reader.unknown), *reader.odd, *risks(config)]
    return replace(config, misread_folders=tuple(reader.misread), warnings=tuple(f"{source}: {it}" for it in found))


def _syntax(error: configparser.Error, text: str) -> str:
    match error:
        case configparser.DuplicateSectionError():
            return f"line {error.lineno}: the section [{error.section}] appears twice; keep one"
        case configparser.DuplicateOptionError():
            return f"line {error.lineno}: [{error.section}] {error.option} appears twice; keep one"
        case configparser.MissingSectionHeaderError():
            return f"line {error.lineno}: {error.line.strip()[:80]!r} appears before any [section]"
        case configparser.ParsingError() if error.errors:
            line = error.errors[0][0]
            return f"line {line}: cannot read {text.splitlines()[line - 1].strip()[:80]!r}; write key = value"
    return str(error).replace("\n", " ")


class _Reader:
    """Converts sections to values, and prefixes every error with the file, section and key."""

    def __init__(self, source: Path, parser: configparser.ConfigParser) -> None:
        self._source = source
        self._parser = parser
        self._base = _anchor(source, _unquoted(parser.get("cluster", "secret_file", fallback="")))
        self.unknown: list[str] = []  # keys and sections that a newer release may define; ignored with a warning
        self.odd: list[str] = []  # warnings about suspicious values that are used as written
        self.misread: list[tuple[Path, str]] = []  # suspicious missing directories, and what each resembles

    def sections(self) -> tuple[str, list[str], list[str]]:
        """Return the [cluster] section, the master sections and the chunk sections, in the order of the file."""
        found: dict[str, list[str]] = {"cluster": [], "master": [], "chunk": []}
        for section in self._parser.sections():
            kind, colon, name = section.partition(":")
            if kind not in found or bool(colon) == (kind == "cluster"):
                hint = did_you_mean(kind, found)
                allowed = "allowed: [cluster], [master:NAME], [chunk:NAME]"
                if kind in found or hint or not colon:
                    raise ConfigError(f"{self._source}: unknown section [{section}]; {allowed}{hint}")
                self.unknown.append(f"the section [{section}]")
                continue
            self._parse(section, "name", name if colon else kind, node_name)
            found[kind].append(section)
        for kind, shown, low, high in (
            ("cluster", "[cluster]", 1, 1),
            ("master", "[master:NAME]", 1, MASTERS_MAX),
            ("chunk", "[chunk:NAME]", 0, CHUNK_SERVERS_MAX),
        ):
            count = len(found[kind])
            if not low <= count <= high:
                allowed = f"{low} to {high}" if low < high else "exactly one"
                raise ConfigError(f"{self._source}: {count or 'no'} sections {shown}, there must be {allowed}")
        return found["cluster"][0], found["master"], found["chunk"]

    def cluster(self, section: str) -> dict[str, object]:
        self._check_keys(section, (*CLUSTER_VALUES, *_CLUSTER_PATHS))
        values: dict[str, object] = {}
        for key, (field, parse) in CLUSTER_VALUES.items():
            if key == "name" or self._parser.has_option(section, key):
                values[field] = self._get(section, key, parse)
                if key != "name" and (match := _THOUSANDS.match(self._parser.get(section, key))):
                    whole, fraction, unit = match.groups()
                    read = f"{float(f'{whole}.{fraction}'):g}{unit}"
                    self.odd.append(f"[{section}] {key}: {match[0]} is {read}, not {whole}{fraction}")
        values["unset_rates"] = frozenset(key for key in DISK_RATES if key not in values)
        for key in _CLUSTER_PATHS:
            values[key] = self._get(section, key, self._path)
        return values

    def master(self, section: str) -> MasterConfig:
        self._check_keys(section, _MASTER_KEYS)
        return MasterConfig(
            name=section.partition(":")[2],
            address=self._get(section, "address", self._address),
            raft_address=self._get(section, "raft_address", self._address),
            data_dir=self._get(section, "data_dir", self._path),
            metrics_address=self._get(section, "metrics_address", self._listen_address, ""),
            listen_address=self._get(section, "listen_address", self._listen_address, ""),
            raft_listen_address=self._get(section, "raft_listen_address", self._listen_address, ""),
        )

    def chunk_server(self, section: str) -> ChunkServerConfig:
        self._check_keys(section, _CHUNK_KEYS)
        return ChunkServerConfig(
            name=section.partition(":")[2],
            address=self._get(section, "address", self._address),
            data_dirs=self._get(section, "data_dirs", self._paths),
            rack=self._get(section, "rack", node_name, RACK_UNSET),
            metrics_address=self._get(section, "metrics_address", self._listen_address, ""),
            listen_address=self._get(section, "listen_address", self._listen_address, ""),
        )

    def _check_keys(self, section: str, known: Collection[str]) -> None:
        for key in self._parser.options(section):
            if key not in known:
                if hint := did_you_mean(key, known):
                    raise ConfigError(f"{self._source}: [{section}] unknown key {key!r}{hint}")
                self.unknown.append(f"[{section}] {key}")

    def _get(self, section: str, key: str, parse: Callable[[str], T], default: T | None = None) -> T:
        if not self._parser.has_option(section, key):
            if default is not None:
                return default
            raise ConfigError(f"{self._source}: [{section}] {key} is missing")
        text = self._parser.get(section, key)
        if parse not in (self._path, self._paths):
            text = _unquoted(text.translate(_WIDE_SPACES))
        return self._parse(section, key, text, parse)

    def _parse(self, section: str, key: str, text: str, parse: Callable[[str], T]) -> T:
        try:
            return parse(text)
        except ConfigError as error:
            raise ConfigError(f"{self._source}: [{section}] {key}: {error.message}{_syntax_hint(text)}") from None

    def _listen_address(self, text: str) -> str:
        host, port = split_address(text)
        if host == "*":
            raise ConfigError(f"{text!r} is not an address; write 0.0.0.0:{port} for IPv4, or [::]:{port} for IPv6")
        return text if host in ANY_ADDRESS else self._address(text)

    def _address(self, text: str) -> str:
        host, _ = split_address(text)
        if host in ANY_ADDRESS or host == "*":
            raise ConfigError(
                f"{text!r} is a wildcard address; write the address to which other nodes connect, and set"
                " listen_address or raft_listen_address to listen on all addresses"
            )
        if _OCTAL.fullmatch(host):
            self.odd.append(f"the address {text!r} has an octal number (010 means 8); remove the leading zero")
        elif _EVERY_ADDRESS.fullmatch(host):
            self.odd.append(f"the address {text!r} is a wildcard address; write the one to which others connect")
        elif strange := NOT_IN_ADDRESS.search(host):
            self.odd.append(f"the address {text!r} contains {strange[0]!r}, which is invalid in a host name")
        return text

    def _path(self, text: str) -> Path:
        if not text or "\n" in text:
            raise ConfigError("expected a path on a single line")
        if text.startswith("~"):
            raise ConfigError(f"{text!r}: ~ is a different directory for each user; write the full path")
        # Normalize "..", so that equal directories compare equal.
        path = Path(os.path.normpath(configured_path(text, self._base)))
        plain = _unquoted(text)
        unlikely, odd = _first_match(plain, _INVALID_PATHS), _first_match(plain, _SUSPICIOUS_PATHS)
        if (plain == text and not (unlikely or odd)) or os.path.lexists(path):  # an existing path is intended
            return path
        if unlikely:
            raise ConfigError(f"{text!r} looks like {unlikely}; write a plain path (separate several with commas)")
        path = Path(os.path.normpath(self._base / to_local(plain)))
        if odd:
            self.odd.append(f"the directory {text!r} looks like {odd}; it is used if it exists, but never created")
            self.misread.append((path, odd))
        return path

    def _paths(self, text: str) -> tuple[Path, ...]:
        text = _unquoted(text) if "," in text else text
        paths = tuple(self._path(part.strip()) for part in text.replace("\n", ",").split(",") if part.strip())
        if not 1 <= len(paths) <= DATA_DIRS_MAX:
            raise ConfigError(f"expected 1 to {DATA_DIRS_MAX} comma-separated directories, got {len(paths)}")
        return paths


def _anchor(source: Path, secret_file: str) -> Path:
    """Return the base directory for relative paths.

    It is the directory of `source`, unless `source` is a symbolic link and the secret file exists only relative to its
    target.
    """
    real = Path(os.path.realpath(source)) if source.is_symlink() else source
    secret_file = to_local(secret_file)
    try:
        is_there = not (source.parent / secret_file).exists() and (real.parent / secret_file).exists()
    except OSError:  # no permission to search the directory
        return source.parent
    return real.parent if is_there else source.parent


def _syntax_hint(text: str) -> str:
    """Return a hint about a likely syntax mistake in a rejected value, or ""."""
    if text[:1] in _QUOTES and _QUOTES[text[0]] not in text[1:]:
        return "; a quote is unmatched, or a # within quotes started a comment"
    if "\n" in text:
        return "; an indented line continues the previous line"
    return "; a comment begins with a space and #" if re.search(r"[;#]|\s//", text) else ""


def _unquoted(text: str) -> str:
    """Remove one pair of quotes that encloses the whole value."""
    end = _QUOTES.get(text[:1])
    if end is None or len(text) < 2 or text[-1] != end or end in text[1:-1]:
        return text
    return text[1:-1].strip()


def _first_match(text: str, patterns: Mapping[str, str]) -> str:
    """Return the name of the first pattern that matches `text`, or ""."""
    return next((what for what, pattern in patterns.items() if re.search(pattern, text)), "")


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint if `word` looks like a typo of a known word, otherwise ""."""
    import difflib  # noqa: PLC0415 - every command loads this module, and only an error needs that one

    by_lower = {name.lower(): name for name in known}
    close = difflib.get_close_matches(word.lower(), list(by_lower), n=1, cutoff=TYPO_LIKENESS)
    return f"; did you mean {by_lower[close[0]]!r}?" if close else ""


# --- constraints ----------------------------------------------------------------------------------


def check_cluster(config: ClusterConfig) -> None:
    """Raise `ConfigError` for values that are valid individually but inconsistent with each other."""

    def refuse(key: str, problem: str) -> NoReturn:
        raise ConfigError(f"{config.source}: [cluster] {key} {problem}")

    if config.encrypt and config.old_clients:
        refuse("encrypt", "= yes refuses the clients that old_clients = yes allows; remove one")
    if config.replicas_min > config.replication:
        refuse("replicas_min", "must not be more than replication")
    if config.dead_after_s < 2 * config.heartbeat_interval_s:
        refuse("dead_after", "must be at least twice heartbeat_interval, or one late heartbeat marks a server as dead")
    if config.repair_after_s < config.dead_after_s:
        refuse("repair_after", "must not be less than dead_after")
    if config.election_timeout_min_s < ELECTION_TIMEOUT_MIN_S:
        refuse("election_timeout_min", f"must be at least {ELECTION_TIMEOUT_MIN_S * 1000:g} ms")
    if config.election_timeout_max_s <= config.election_timeout_min_s:
        refuse("election_timeout_max", "must be more than election_timeout_min: equal timeouts make split votes repeat")
    if config.client_timeout_s <= config.election_timeout_max_s:
        refuse("client_timeout", "must be more than election_timeout_max, or no call survives a change of leader")
    if config.session_expiry_s <= max(config.client_timeout_s, SESSION_EXPIRY_MIN_S):
        least = f"client_timeout and {SESSION_EXPIRY_MIN_S:g} s"
        refuse("session_expiry", f"must be more than {least}, or a retry could be applied twice")
    if config.orphan_grace_s < config.token_lifetime_s:
        risk = "chunks could be removed while they are written"
        refuse("orphan_grace", f"must not be less than token_lifetime, or {risk}")


def check_nodes(config: ClusterConfig) -> None:
    """Raise `ConfigError` if two nodes use the same name, address or directory, or if there are too few."""
    names: dict[Hashable, str] = {}
    addresses: dict[Hashable, str] = {}
    directories: dict[Hashable, str] = {}

    def claim(taken: dict[Hashable, str], thing: Hashable, section: str, key: str, shown: object) -> None:
        if thing in taken:
            raise ConfigError(f"{config.source}: [{section}] {key}: {shown} is already taken by {taken[thing]}")
        taken[thing] = f"[{section}] {key}"

    def claim_address(address: str, section: str, key: str) -> None:
        claim(addresses, _endpoint(address), section, key, address)

    def claim_ports(node: MasterConfig | ChunkServerConfig, section: str) -> None:
        """Nodes on different machines may bind equal addresses, so compare only those of one node."""
        bound = {key: _endpoint(address) for key, address in bind_addresses(node).items()}
        if node.metrics_address and bound["metrics_address"][0] not in ANY_ADDRESS:
            claim_address(node.metrics_address, section, "metrics_address")
        for (first, (host, port)), (key, (other, same)) in combinations(bound.items(), 2):
            if port == same and (host == other or {host, other} & ANY_ADDRESS):
                raise ConfigError(f"{config.source}: [{section}] {key}: port {port} is already taken by {first}")

    for master in config.masters:
        section = f"master:{master.name}"
        claim(names, master.name, section, "name", master.name)
        claim_address(master.address, section, "address")
        claim_address(master.raft_address, section, "raft_address")
        claim_ports(master, section)
        claim(directories, (_endpoint(master.address)[0], master.data_dir), section, "data_dir", master.data_dir)
    for server in config.chunk_servers:
        section = f"chunk:{server.name}"
        claim(names, server.name, section, "name", server.name)
        claim_address(server.address, section, "address")
        claim_ports(server, section)
        for directory in server.data_dirs:  # different hosts may use the same path
            claim(directories, (_endpoint(server.address)[0], directory), section, "data_dirs", directory)
    if 0 < (servers := len(config.chunk_servers)) < config.replicas_min:
        raise ConfigError(
            f"{config.source}: [cluster] replicas_min = {config.replicas_min} can never be reached with"
            f" {count_text(servers, '[chunk:…] section')}; lower it or add chunk servers"
        )


def _endpoint(address: str) -> tuple[str, int]:
    host, port = split_address(address)
    host = host.lower().rstrip(".")  # a trailing dot names the same host
    return ("127.0.0.1" if host in ("localhost", "::1") else host), port


def risks(config: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each setting that is valid but risky."""
    masters, servers = len(config.masters), len(config.chunk_servers)
    if masters % 2 == 0:
        yield f"{masters} masters survive no more failures than {masters - 1}; use an odd number"
    if servers < config.replication:
        yield (
            f"replication = {config.replication}, but only {count_text(servers, 'chunk server')}:"
            " every file stays under-replicated"
        )
    if config.replicas_min == 1 < min(servers, config.replication):
        yield (
            "replicas_min = 1: while servers are down, a file may be stored on only one machine and be lost with it;"
            " remove the line to require two replicas"
        )
    if not config.fsync:
        yield FSYNC_WARNING
