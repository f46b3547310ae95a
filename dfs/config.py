"""Read cluster.ini: one file that describes a whole cluster and is read by every role.

Here are the keys, their defaults and units, and the relations that must hold between them. Whether a configured address
or folder exists is not looked at (but for odd names of folders: those that are there are meant so, and no daemon makes
another).

Every error names the file, the section and the key, and says what is allowed. What is legal but unwise (an even number
of masters, fewer chunk servers than replicas) is kept in `ClusterConfig.warnings` for `dfs up` and the daemons to show.
"""

from __future__ import annotations

import codecs
import configparser
import difflib
import errno
import os.path
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, TypeVar

from dfs.errors import ConfigError
from dfs.formatting import count_text
from dfs.paths import configured_path, to_local

# Three masters and four chunk servers on this machine, loopback only. The file is a link to the repository's.
DEFAULT_CONFIG: Final = Path(__file__).with_name("config_default.ini")  # what `dfs up` begins a new cluster with

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

CONFIG_SIZE_MAX = 4 * MIB  # bytes of a cluster.ini: thousands of chunk servers fit, a wrong file does not
MASTERS_MAX = 9  # each write waits for a majority of them; more only make it slower
CHUNK_SERVERS_MAX = 10_000  # sections; above that one heartbeat per second each is too much for one leader
DATA_DIRS_MAX = 64  # disks of one chunk server
REPLICATION_MAX = 16  # as dfs.net.messages.REPLICATION_MAX (a test holds them equal)
SESSION_EXPIRY_MIN_S = 1200.0  # twice the time for which a client resends an unanswered call
CHUNK_SIZE_UNIT = 64 * KIB  # one checksum block
CHUNK_SIZE_MAX = 256 * MIB  # the largest payload of a frame
RATE_MAX = 1024 * GIB  # bytes per second; more is a slip of the pen
DURATION_MAX_S = 3650 * 86400.0  # ten years; more is a slip of the pen
SCRUB_RATE_MIN = 64 * KIB  # bytes per second: below that not even one block is read in a second
TYPO_LIKENESS = 0.8  # of two words, 1.0 for equal ones: a letter or two are wrong
ELECTION_TIMEOUT_MIN_S = 0.05  # below that a busy machine elects without end

NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")  # of a cluster, a node, a rack
_QUANTITY = re.compile(r"(\d{1,15}(?:\.\d{1,6})?)\s*([A-Za-z]*)", re.ASCII)
_SIZE_UNITS = {"B": 1, "KiB": KIB, "MiB": MIB, "GiB": GIB, "TiB": 1024 * GIB}
_DURATION_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_ANY_ADDRESS = frozenset({"0.0.0.0", "::", "*"})  # noqa: S104 - refused, not bound
_QUOTES: Final = {'"': '"', "'": "'", "“": "”", "„": "“", "‘": "’"}
_WIDE_SPACES: Final = dict.fromkeys(map(ord, "\xa0\u2007\u2009\u202f"), " ")  # as web pages have them before units
BYTE_ORDER_MARKS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_ENCODINGS: Final = ((codecs.BOM_UTF16_LE, "utf-16"), (codecs.BOM_UTF16_BE, "utf-16"))
_NO_PATHS: Final = {  # what a text is that could be a path and was hardly meant as one
    "an address (URI)": r"://",
    "a variable": r"^[$%]|\$[{(]",
    "a text with a quote on one side": r"""^["'“„‘]|["'”“’]$""",
    "a list or a comment with semicolons": r";",
    "a list": r"^[\[({]",
}
_ODD_PATHS: Final = {  # likewise, but clusters run with such folders: used where they are there, never made
    "a variable": r"\$[A-Za-z_]|%\(|/%",
    "a comment": r"#\s|\s//",
    "a key on an indented line": r"^(?:address|rack|metrics_address)\s*[=:]",
    "a list": r"^-\s",
    "a placeholder": r"<.+>",
    "a pattern": r"[*?|]|\{[^}]*$|\{\w+\.\.|\[\w-\w\]",
    "a Windows path or a continued line": r"\\",
    "several paths": r"\s\.{0,2}/|[,，、]",
    "several paths or one of another machine": r":/",
    "a text with an invisible character": r"[\x00-\x1f\x7f-\xa0\xad\u200b\u200e\u200f\u2028-\u202f\u2060\ufeff]",
}
_NO_ADDRESS: Final = re.compile(r"[^\w.:*%\[\]-]")  # what neither a host name nor an IP address nor a port holds
_EVERY_ADDRESS: Final = re.compile(r"[0:]+|0+(?:\.0+)*")  # 0, 00.0.0.0, 0:0:0:0:0:0:0:0
_THOUSANDS: Final = re.compile(r"([1-9]\d{0,2})\.(\d{3})(?=\D|$)(.*)", re.ASCII)
_OCTAL: Final = re.compile(r"[\d.]*\b0+(?:[89]|[1-9]\d)[\d.]*", re.ASCII)  # resolvers read 010.0.0.1 as 8.0.0.1
_MASTER_KEYS = ("address", "raft_address", "data_dir", "metrics_address")
_CHUNK_KEYS = ("address", "data_dirs", "rack", "metrics_address")

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterConfig:
    """One `[master:NAME]` section. Addresses are `host:port`; they are what is bound, too."""

    name: str
    address: str  # clients and chunk servers connect here
    raft_address: str  # the other masters connect here
    data_dir: Path
    metrics_address: str = ""  # where monitoring reads metrics by HTTP; "" = nowhere


@dataclass(frozen=True, slots=True, kw_only=True)
class ChunkServerConfig:
    """One `[chunk:NAME]` section. Each data directory should be a disk of its own."""

    name: str
    address: str
    data_dirs: tuple[Path, ...]
    rack: str = "default"
    metrics_address: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """A whole checked cluster.ini. Durations are seconds, sizes are bytes, paths are absolute."""

    source: Path
    name: str
    secret_file: Path
    run_dir: Path
    masters: tuple[MasterConfig, ...]
    chunk_servers: tuple[ChunkServerConfig, ...]
    replication: int = 3
    replicas_min: int = 0  # a write succeeds when at least this many servers took it; 0 = two wherever there are two
    chunk_size: int = 64 * MIB
    disk_reserve: int = 1 * GIB  # free bytes that a data directory keeps; below it no new chunk is taken
    fsync: bool = True
    local_reads: bool = True  # whether readers on a chunk server's machine are given its open files
    old_clients: bool = False  # whether masters go on taking clients of level 1 after the upgrade (dfs.feature_level)
    heartbeat_interval_s: float = 1.0
    dead_after_s: float = 10.0
    repair_after_s: float = 60.0
    repair_rate: int = 100 * MIB  # bytes per second that one server may receive for repair; 0 = no limit
    balance: bool = True  # whether the fullest servers are relieved without being asked
    balance_rate: int = 20 * MIB  # as repair_rate, for balance
    trash_keep_s: float = 3 * 86400.0
    garbage_grace_s: float = 600.0
    orphan_grace_s: float = 86400.0
    scrub_period_s: float = 14 * 86400.0  # every chunk server verifies all its replicas once in this time; 0 = never
    scrub_rate: int = 10 * MIB  # bytes per second that it reads for that at most
    session_expiry_s: float = 3600.0
    token_lifetime_s: float = 3600.0
    client_timeout_s: float = 30.0
    election_timeout_min_s: float = 0.5
    election_timeout_max_s: float = 1.0
    misread_folders: tuple[tuple[Path, str], ...] = ()  # that are not there, and what each looks like
    warnings: tuple[str, ...] = ()

    def check_folders(self, *folders: Path) -> None:
        """Raise `ConfigError`, before they are made, when one of them was hardly meant so. Who only reads the file, as
        a client or a node on another machine, does not ask: the folder may be there where it is used."""
        for folder, looks_like in self.misread_folders:
            if folder in folders:
                raise ConfigError(
                    f"{self.source}: '{folder}' is not there and looks like {looks_like}; write a plain path (several"
                    " folders: with commas), or make that folder yourself if it is meant so"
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


def folder_reason(error: OSError) -> str:
    """Return why a daemon cannot use a folder of its own, and what the system's words do not tell."""
    reason = error.strerror or str(error)
    if error.errno == errno.EROFS:
        reason += " (is the disk mounted so? Else add the folder to ReadWritePaths of the daemon's unit: see"
        reason += " 'Machines and disks' in docs/admin/deploying.md)"
    elif error.errno == errno.EACCES:
        reason += " (it has to belong to the user that runs the daemon)"
    return reason


NodeT = TypeVar("NodeT", MasterConfig, ChunkServerConfig)


def _named(source: Path, kind: str, nodes: tuple[NodeT, ...], name: str) -> NodeT:
    for node in nodes:
        if node.name == name:
            return node
    known = [node.name for node in nodes]
    listed = ", ".join(known[:20]) + (" …" if len(known) > 20 else "") if known else "none"
    hint = _did_you_mean(name, known)
    raise ConfigError(f"{source}: there is no section [{kind}:{name}]; known names: {listed}{hint}")


# --- values ---------------------------------------------------------------------------------------


def parse_size(text: str) -> int:
    """Return the bytes of a size such as `64 MiB`; raise `ConfigError`. A unit is required."""
    number, scale = _quantity(text, _SIZE_UNITS, "size", "64 MiB")
    size = number * scale
    if size != int(size):
        raise ConfigError(f"the size {text!r} is not a whole number of bytes")
    return int(size)


def parse_duration(text: str) -> float:
    """Return the seconds of a duration such as `10 s`; raise `ConfigError`. A unit is required."""
    number, scale = _quantity(text, _DURATION_UNITS, "duration", "10 s")
    seconds = number * scale
    if seconds > DURATION_MAX_S:
        raise ConfigError(f"the duration {text!r} is over the limit of {DURATION_MAX_S / 86400:g} d")
    return seconds


def _quantity(text: str, units: Mapping[str, float], what: str, example: str) -> tuple[float, float]:
    allowed = " ".join(units)
    match = _QUANTITY.fullmatch(text.strip())
    if match is None:
        number = "number with a point, no comma," if "," in text else "number"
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
    """Return the bytes per second of a rate such as `100 MiB/s`, 0 for `0` (no limit); raise `ConfigError`."""
    size, slash, per = (part.strip() for part in text.partition("/"))
    if not slash and text.strip() == "0":
        return 0
    if not slash or per != "s":
        raise ConfigError(f"{text!r} is not a rate; write a size per second, for example 100 MiB/s, or 0 for no limit")
    rate = parse_size(size)
    if rate > RATE_MAX:
        raise ConfigError(f"the rate {text!r} is over the limit of {RATE_MAX // GIB} GiB/s; write 0 for no limit")
    return rate


def split_address(address: str) -> tuple[str, int]:
    """Return (host, port) of `host:port` or `[IPv6]:port`; raise `ConfigError` that says what is wrong."""
    host, colon, port_text = address.rpartition(":")
    if not colon or not host:
        raise _no_address(address, f"{address!r} is not an address; write host:port, for example 10.0.0.5:7401")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise _no_address(
            address, f"the address {address!r} is ambiguous; write IPv6 in brackets, for example [::1]:7401"
        )
    if not host or any(character.isspace() or not character.isprintable() for character in host):
        raise _no_address(address, f"the host of the address {address!r} is empty")
    if not (port_text.isascii() and port_text.isdigit() and 1 <= int(port_text[:6]) <= 65535):
        raise _no_address(address, f"the port of the address {address!r} is not a number from 1 to 65535")
    return host, int(port_text)


def host_of(address: str) -> str:
    return split_address(address)[0]


def is_loopback(host: str) -> bool:
    return host in ("localhost", "::1") or host.startswith("127.")


def way_to_start(addresses: Iterable[str], unit: str = "dfs-master@NAME") -> str:
    """Return the command that starts the nodes at these addresses: on several machines that is systemd's."""
    hosts = {host_of(address) for address in addresses}
    return "`dfs up`" if len(hosts) == 1 or all(map(is_loopback, hosts)) else f"`systemctl start {unit}`"


def _no_address(address: str, reason: str) -> ConfigError:
    """Return what is wrong with a text that is no address: a character that is never in one tells more."""
    if strange := _NO_ADDRESS.search(address):
        reason = f"the address {address!r} holds {strange[0]!r}; write one host:port alone, for example 10.0.0.5:7401"
    return ConfigError(reason)


def _node_name(text: str) -> str:
    if not NAME.fullmatch(text):
        raise ConfigError(f"{text!r} cannot be a name; use 1 to 64 letters, digits, dots, dashes and underscores")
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
        raise ConfigError(f"{text!r} is too little; write at least 64 KiB/s, or turn scrub_period to 0 s")
    return rate


def _positive_duration(text: str) -> float:
    seconds = parse_duration(text)
    if seconds <= 0:
        raise ConfigError(f"{text!r} must be longer than nothing")
    return seconds


_CLUSTER_VALUES: dict[str, tuple[str, Callable[[str], object]]] = {  # key in the file -> (field, parser)
    "name": ("name", _node_name),
    "replication": ("replication", _count(1, REPLICATION_MAX)),
    "replicas_min": ("replicas_min", _count(0, REPLICATION_MAX)),
    "chunk_size": ("chunk_size", _chunk_size),
    "disk_reserve": ("disk_reserve", parse_size),
    "fsync": ("fsync", _boolean),
    "local_reads": ("local_reads", _boolean),
    "old_clients": ("old_clients", _boolean),
    "heartbeat_interval": ("heartbeat_interval_s", _positive_duration),
    "dead_after": ("dead_after_s", _positive_duration),
    "repair_after": ("repair_after_s", _positive_duration),
    "repair_rate": ("repair_rate", parse_rate),
    "balance": ("balance", _boolean),
    "balance_rate": ("balance_rate", parse_rate),
    "trash_keep": ("trash_keep_s", parse_duration),
    "garbage_grace": ("garbage_grace_s", parse_duration),
    "orphan_grace": ("orphan_grace_s", _positive_duration),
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

SYSTEM_CONFIG = Path("/etc/dfs/cluster.ini")  # of a machine whose daemons systemd runs (docs/admin/deploying.md)


def find_config(explicit: str | None, environ: Mapping[str, str], cwd: Path) -> Path | None:
    """Return the file that `--config`, then `DFS_CONFIG`, then ./cluster.ini names; None when there is none.

    A file that somebody named is returned even when it is missing, so that `load_config` can say so.
    """
    for named in (explicit, environ.get("DFS_CONFIG")):
        if named:
            return cwd / named
    here = cwd / "cluster.ini"
    try:
        return here if here.is_file() else None
    except PermissionError:  # `sudo -u alice dfs …` in root's home: what she cannot see is not meant
        return None


def load_config(path: Path | str) -> ClusterConfig:
    """Return the checked configuration in `path`; raise `ConfigError` that names file, section and key."""
    source = Path(path).absolute()
    try:
        with source.open("rb") as file:
            data = file.read(CONFIG_SIZE_MAX + 1)
    except OSError as error:
        reason = error.strerror or error
        raise ConfigError(
            f"cannot read the cluster configuration {source}: {reason}; name one with --config or DFS_CONFIG"
        ) from None
    if len(data) > CONFIG_SIZE_MAX:
        raise ConfigError(f"{source}: larger than {CONFIG_SIZE_MAX} bytes; is this a cluster.ini?")
    try:
        text = decode_text(data)
    except ConfigError as error:
        raise ConfigError(f"{source}: {error.message}") from None
    return parse_config(text, source)


def decode_text(data: bytes) -> str:
    """Return the text of a file with "\\n" at the ends of lines; raise `ConfigError` that says how it must be saved."""
    encoding = next((name for mark, name in _ENCODINGS if data.startswith(mark)), "utf-8-sig")
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"not UTF-8 at byte {error.start} (line {line}); save it as UTF-8") from None
    if "\0" in text:
        raise ConfigError("it holds NUL characters, as UTF-16 without a byte-order mark does; save it as UTF-8")
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    return re.sub(r"^\ufeff+", "", text, flags=re.MULTILINE)  # saved twice, or two files in one


def parse_config(text: str, source: Path) -> ClusterConfig:
    """Return the checked configuration of `text`; `source` names it in errors, its folder anchors relative paths."""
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
        **values,  # type: ignore[arg-type] # each parser of _CLUSTER_VALUES returns the type of its field
    )
    _check_times(config)
    _check_nodes(config)
    return _with_warnings(config, reader)


def _syntax(error: configparser.Error, text: str) -> str:
    match error:
        case configparser.DuplicateSectionError():
            return f"line {error.lineno}: the section [{error.section}] is there twice; keep one"
        case configparser.DuplicateOptionError():
            return f"line {error.lineno}: [{error.section}] {error.option} is there twice; keep one"
        case configparser.MissingSectionHeaderError():
            return f"line {error.lineno}: {error.line.strip()[:80]!r} stands before any [section]"
        case configparser.ParsingError() if error.errors:
            line = error.errors[0][0]
            return f"line {line}: cannot read {text.splitlines()[line - 1].strip()[:80]!r}; write key = value"
    return str(error).replace("\n", " ")


class _Reader:
    """Turns sections into values and puts file, section and key in front of every complaint."""

    def __init__(self, source: Path, parser: configparser.ConfigParser) -> None:
        self._source = source
        self._parser = parser
        self._folder = _anchor(source, _unquoted(parser.get("cluster", "secret_file", fallback="")))
        self.unknown: list[str] = []  # what a newer program may know: told, and left out
        self.odd: list[str] = []  # what was hardly meant so, and is taken as it stands
        self.misread: list[tuple[Path, str]] = []  # folders that are not there, and what their names look like

    def sections(self) -> tuple[str, list[str], list[str]]:
        """Return the [cluster] section, the master sections and the chunk sections, in the order of the file."""
        found: dict[str, list[str]] = {"cluster": [], "master": [], "chunk": []}
        for section in self._parser.sections():
            kind, colon, name = section.partition(":")
            if kind not in found or bool(colon) == (kind == "cluster"):
                hint = _did_you_mean(kind, found)
                allowed = "allowed: [cluster], [master:NAME], [chunk:NAME]"
                if kind in found or hint or not colon:
                    raise ConfigError(f"{self._source}: unknown section [{section}]; {allowed}{hint}")
                self.unknown.append(f"the section [{section}]")
                continue
            self._parse(section, "name", name if colon else kind, _node_name)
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
        self._check_keys(section, (*_CLUSTER_VALUES, *_CLUSTER_PATHS))
        values: dict[str, object] = {}
        for key, (field, parse) in _CLUSTER_VALUES.items():
            if key == "name" or self._parser.has_option(section, key):
                values[field] = self._get(section, key, parse)
                if key != "name" and (match := _THOUSANDS.match(self._parser.get(section, key))):
                    whole, fraction, unit = match.groups()
                    read = f"{float(f'{whole}.{fraction}'):g}{unit}"
                    self.odd.append(f"[{section}] {key}: {match[0]} is {read}, not {whole}{fraction}")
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
            metrics_address=self._get(section, "metrics_address", self._address, ""),
        )

    def chunk_server(self, section: str) -> ChunkServerConfig:
        self._check_keys(section, _CHUNK_KEYS)
        return ChunkServerConfig(
            name=section.partition(":")[2],
            address=self._get(section, "address", self._address),
            data_dirs=self._get(section, "data_dirs", self._paths),
            rack=self._get(section, "rack", _node_name, "default"),
            metrics_address=self._get(section, "metrics_address", self._address, ""),
        )

    def _check_keys(self, section: str, allowed: Iterable[str]) -> None:
        known = list(allowed)
        for key in self._parser.options(section):
            if key not in known:
                if hint := _did_you_mean(key, known):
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
            raise ConfigError(f"{self._source}: [{section}] {key}: {error.message}{_slip(text)}") from None

    def _address(self, text: str) -> str:
        host, _ = split_address(text)
        if host in _ANY_ADDRESS:
            raise ConfigError(f"{text!r} cannot be connected to by others; write the address that they shall use")
        if _OCTAL.fullmatch(host):
            self.odd.append(f"the address {text!r} has an octal number (010 means 8); write it without the first 0")
        elif _EVERY_ADDRESS.fullmatch(host):
            self.odd.append(f"the address {text!r} means every address of its machine; write the one that others use")
        elif strange := _NO_ADDRESS.search(host):
            self.odd.append(f"the address {text!r} holds {strange[0]!r}, which is in no host name")
        return text

    def _path(self, text: str) -> Path:
        if not text or "\n" in text:
            raise ConfigError("a path is needed, on one line")
        if text.startswith("~"):
            raise ConfigError(f"{text!r}: ~ means another folder for every user; write the whole path")
        # Without "..", so that equal directories compare equal.
        path = Path(os.path.normpath(configured_path(text, self._folder)))
        plain = _unquoted(text)
        unlikely, odd = _likeness(plain, _NO_PATHS), _likeness(plain, _ODD_PATHS)
        if (plain == text and not (unlikely or odd)) or os.path.lexists(path):  # one that is in use is what was meant
            return path
        if unlikely:
            raise ConfigError(f"{text!r} looks like {unlikely}; write a plain path (several folders: with commas)")
        path = Path(os.path.normpath(self._folder / to_local(plain)))
        if odd:
            self.odd.append(f"the folder {text!r} looks like {odd}; it is used where it is there, and never made")
            self.misread.append((path, odd))
        return path

    def _paths(self, text: str) -> tuple[Path, ...]:
        text = _unquoted(text) if "," in text else text
        paths = tuple(self._path(part.strip()) for part in text.replace("\n", ",").split(",") if part.strip())
        if not 1 <= len(paths) <= DATA_DIRS_MAX:
            raise ConfigError(f"1 to {DATA_DIRS_MAX} comma-separated folders are needed, {len(paths)} are given")
        return paths


def _anchor(source: Path, secret_file: str) -> Path:
    """Return where relative paths start: at the file, or at the one behind a link if only that has the secret there."""
    real = Path(os.path.realpath(source)) if source.is_symlink() else source
    secret_file = to_local(secret_file)
    try:
        is_there = not (source.parent / secret_file).exists() and (real.parent / secret_file).exists()
    except OSError:  # a folder that this user may not enter
        return source.parent
    return real.parent if is_there else source.parent


def _slip(text: str) -> str:
    """Return what may be wrong with the line of a refused value; empty when nothing strikes."""
    if text[:1] in _QUOTES and _QUOTES[text[0]] not in text[1:]:
        return "; its quote has no other end, or a # within quotes began a comment"
    if "\n" in text:
        return "; an indented line belongs to the one above it"
    return "; a comment begins with a space and #" if re.search(r"[;#]|\s//", text) else ""


def _unquoted(text: str) -> str:
    """Return a value without the quotes around all of it."""
    end = _QUOTES.get(text[:1])
    if end is None or len(text) < 2 or text[-1] != end or end in text[1:-1]:
        return text
    return text[1:-1].strip()


def _likeness(text: str, patterns: Mapping[str, str]) -> str:
    """Return what a text looks like; empty when it is like none of them."""
    return next((what for what, pattern in patterns.items() if re.search(pattern, text)), "")


def _did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return a hint when `word` is a known one with a slip of the pen, not one of a newer program."""
    by_lower = {name.lower(): name for name in known}
    close = difflib.get_close_matches(word.lower(), list(by_lower), n=1, cutoff=TYPO_LIKENESS)
    return f"; did you mean {by_lower[close[0]]!r}?" if close else ""


# --- relations ------------------------------------------------------------------------------------


def _check_times(config: ClusterConfig) -> None:
    """Raise `ConfigError` for values that are fine alone and impossible together."""
    rules = (
        (config.replicas_min <= config.replication, "replicas_min", "must not be more than replication"),
        (
            config.dead_after_s >= 2 * config.heartbeat_interval_s,
            "dead_after",
            "must be at least twice heartbeat_interval: one late heartbeat is not a death",
        ),
        (config.repair_after_s >= config.dead_after_s, "repair_after", "must not be less than dead_after"),
        (
            config.election_timeout_min_s >= ELECTION_TIMEOUT_MIN_S,
            "election_timeout_min",
            f"must be at least {ELECTION_TIMEOUT_MIN_S * 1000:g} ms",
        ),
        (
            config.election_timeout_max_s > config.election_timeout_min_s,
            "election_timeout_max",
            "must be more than election_timeout_min: equal timeouts make split votes repeat",
        ),
        (
            config.client_timeout_s > config.election_timeout_max_s,
            "client_timeout",
            "must be more than election_timeout_max, or no call survives a change of leader",
        ),
        (
            config.session_expiry_s > max(config.client_timeout_s, SESSION_EXPIRY_MIN_S),
            "session_expiry",
            f"must be more than client_timeout and {SESSION_EXPIRY_MIN_S:g} s, or a resent call could be applied twice",
        ),
        (
            config.orphan_grace_s >= config.token_lifetime_s,
            "orphan_grace",
            "must not be less than token_lifetime, or chunks could be removed while they are written",
        ),
    )
    for holds, key, complaint in rules:
        if not holds:
            raise ConfigError(f"{config.source}: [cluster] {key} {complaint}")


def _check_nodes(config: ClusterConfig) -> None:
    """Raise `ConfigError` when two nodes want the same name, address or folder."""
    names: dict[str, str] = {}
    addresses: dict[tuple[str, int], str] = {}
    folders: dict[tuple[str, Path], str] = {}

    def claim(taken: dict[T, str], thing: T, section: str, key: str, shown: object) -> None:
        if thing in taken:
            raise ConfigError(f"{config.source}: [{section}] {key}: {shown} is already taken by {taken[thing]}")
        taken[thing] = f"[{section}] {key}"

    def claim_address(address: str, section: str, key: str) -> None:
        claim(addresses, _endpoint(address), section, key, address)

    for master in config.masters:
        section = f"master:{master.name}"
        claim(names, master.name, section, "name", master.name)
        claim_address(master.address, section, "address")
        claim_address(master.raft_address, section, "raft_address")
        if master.metrics_address:
            claim_address(master.metrics_address, section, "metrics_address")
        claim(folders, (_endpoint(master.address)[0], master.data_dir), section, "data_dir", master.data_dir)
    for server in config.chunk_servers:
        section = f"chunk:{server.name}"
        claim(names, server.name, section, "name", server.name)
        claim_address(server.address, section, "address")
        if server.metrics_address:
            claim_address(server.metrics_address, section, "metrics_address")
        for folder in server.data_dirs:  # the same folder on two hosts is two folders
            claim(folders, (_endpoint(server.address)[0], folder), section, "data_dirs", folder)


def _endpoint(address: str) -> tuple[str, int]:
    host, port = split_address(address)
    host = host.lower().rstrip(".")  # a final dot means the same host
    return ("127.0.0.1" if host in ("localhost", "::1") else host), port


def _with_warnings(config: ClusterConfig, reader: _Reader) -> ClusterConfig:
    masters, servers = len(config.masters), len(config.chunk_servers)
    if 0 < servers < config.replicas_min:
        raise ConfigError(
            f"{config.source}: [cluster] replicas_min = {config.replicas_min} can never be reached with"
            f" {count_text(servers, '[chunk:…] section')}; lower it or add chunk servers"
        )
    unknown = "is not known to this program and has no effect: of a newer one, or misspelt"
    found = [*(f"{what} {unknown}" for what in reader.unknown), *reader.odd]
    if masters % 2 == 0:
        found.append(f"{masters} masters survive no more failures than {masters - 1}; use an odd number")
    if servers < config.replication:
        found.append(
            f"replication = {config.replication}, but only {count_text(servers, 'chunk server')}:"
            " every file stays under-replicated"
        )
    if config.replicas_min == 1 < min(servers, config.replication):
        found.append(
            "replicas_min = 1: while servers are missing, files are stored on one machine alone, and are lost with it;"
            " remove the line, and two must take them"
        )
    if not config.fsync:
        found.append("fsync = no: a power cut may lose acknowledged writes")
    if not found:
        return config
    return replace(
        config, misread_folders=tuple(reader.misread), warnings=tuple(f"{config.source}: {text}" for text in found)
    )
