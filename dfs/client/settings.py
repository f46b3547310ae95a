"""The per-user settings file, `metadata.json`: working directories, cluster selection and preferences.

Unknown keys are preserved. The file has mode 0600 and is replaced atomically. `Settings.changing` takes a lock, so
that concurrent changes are all kept.
"""

import contextlib
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import platformdirs

from dfs import paths
from dfs.config import REPLICATION_MAX, decode_text
from dfs.errors import ConfigError, DfsError
from dfs.rules.addresses import split_proxy
from dfs.rules.formatting import shell_quote
from dfs.system import presence, terminals
from dfs.system.descriptors import lock_file
from dfs.system.files import Sync, opened_fd, publish_file

ENVIRONMENT_KEY: Final = "DFS_SETTINGS"
FILE_NAME: Final = "metadata.json"
MASTERS_MAX: Final = 16  # duplicates dfs.client.plan.MASTERS_MAX, whose import would slow down `dfs pwd`
NO_HOME_DIRECTORY: Final = Path("/nonexistent")  # used without a home directory: defaults apply, and saving fails
FILE_SIZE_MAX: Final = 1024 * 1024  # bytes; a larger file is treated as damaged
OUTPUTS: Final = ("text", "json")
TIMEOUT_S_MAX: Final = 24 * 3600.0
LOCK_TIMEOUT_S: Final = 30.0  # for another process to finish its change
LOCK_PAUSE_S: Final = 0.01
FOREIGN_SESSIONS_MAX: Final = 64  # kept of other machines, containers and boots, whose end cannot be observed


def settings_path(environ: Mapping[str, str]) -> Path:
    """Return the settings path: `DFS_SETTINGS`, or metadata.json in the user's configuration directory."""
    explicit = environ.get(ENVIRONMENT_KEY, "")
    if explicit:
        return Path(explicit).expanduser()
    try:
        directory = Path(platformdirs.user_config_dir("dfs", appauthor=False))
    except RuntimeError:  # no HOME and no passwd entry, as in a container
        return NO_HOME_DIRECTORY / FILE_NAME
    return (directory if directory.is_absolute() else NO_HOME_DIRECTORY) / FILE_NAME


@dataclass(slots=True, kw_only=True)
class Settings:
    """A user's settings; `None`, `()` and 0 mean unset.

    `cwd` is the cluster path at which each terminal session starts. `sessions` has those that have run `dfs cd`, least
    recently changed first: their `cwd`, their `previous_cwd`, and when they `started` (see `dfs.system.terminals`).
    `cwd_key`, there and here, is the ID of the access key with which `cwd` was chosen, or "".
    `config`, `secret_file` and `key_file` are local paths.
    """

    cwd: str = paths.ROOT
    cwd_key: str = ""
    sessions: dict[str, dict[str, str]] = field(default_factory=dict)
    config: str | None = None
    masters: tuple[str, ...] = ()
    cluster: str | None = None
    secret_file: str | None = None
    replication: int = 0
    timeout_s: float | None = None
    output: str | None = None
    local_reads: bool = True
    hedged_reads: bool = True
    rack: str | None = None
    key_file: str | None = None
    proxy: str | None = None
    unknown: dict[str, Any] = field(default_factory=dict)  # keys of other versions, preserved on save

    def __post_init__(self) -> None:
        self.check()

    def check(self) -> None:
        """Raise `ConfigError` for the first invalid value."""
        for key, (is_valid, wanted) in _RULES.items():
            if not is_valid(getattr(self, key)):
                raise ConfigError(f"the setting {key!r} must be {wanted}")

    def directories(self) -> tuple[str, str]:
        """Return the current and the previous directory of this process's terminal session, or of an enclosing one."""
        entry = self.session()
        return entry["cwd"], entry["previous_cwd"]

    def session(self) -> dict[str, str]:
        """Return the entry of `sessions` that applies to this process, or that of a new session."""
        for session in terminals.enclosing_sessions() if self.sessions else ():
            entry = self.sessions.get(session)
            if entry is not None and not terminals.has_ended(session, entry["started"]):
                return entry
        return {"cwd": self.cwd, "previous_cwd": self.cwd, "cwd_key": self.cwd_key}

    def change_directory(self, cwd: str, previous_cwd: str, key: str = "") -> None:
        """Set the directories of this process's terminal session, and forget the sessions that have ended."""
        foreign = [session for session in self.sessions if not terminals.is_local(session)]
        for session, entry in list(self.sessions.items()):
            if session not in foreign and terminals.has_ended(session, entry["started"]):
                del self.sessions[session]
        for session in foreign[:-FOREIGN_SESSIONS_MAX]:
            del self.sessions[session]
        own = terminals.current_session()
        self.sessions.pop(own, None)
        started = terminals.start_time(own)
        self.sessions[own] = {"cwd": cwd, "previous_cwd": previous_cwd, "cwd_key": key, "started": started}

    def start_at(self, directory: str, key: str = "") -> None:
        """Set the directory of new sessions, of this one and of those that enclose it. Others keep their own."""
        self.cwd, self.cwd_key = directory, key
        for session in terminals.enclosing_sessions():
            self.sessions.pop(session, None)

    @classmethod
    @contextlib.contextmanager
    def changing(cls, path: Path) -> Iterator[Settings]:
        """Load the settings under a lock, and save them after the `with` block, unless it raises."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):  # `save` explains an unwritable directory; some file systems lack locks
                target = Path(os.path.realpath(path))
                target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                fd = stack.enter_context(opened_fd(Path(f"{target}.lock"), os.O_RDWR | os.O_CREAT))
                _wait_for_lock(fd, path)
            settings = cls.load(path)
            yield settings
            settings.save(path)

    @classmethod
    def load(cls, path: Path) -> Settings:
        """Load the settings, or defaults if the file is missing; raise `ConfigError` if it is damaged."""
        try:
            if not presence.exists(path):
                return cls()
            if path.stat().st_size > FILE_SIZE_MAX:
                raise ConfigError(f"over {FILE_SIZE_MAX} bytes")
            text = decode_text(path.read_bytes())
            if not text.strip():
                raise ConfigError("it is empty")
            values = json.loads(text)
        except OSError as error:
            raise ConfigError(f"cannot read the settings file {path}: {error.strerror or error}") from None
        except (ValueError, RecursionError) as error:
            raise ConfigError(f"the settings file {path} is damaged ({error}); {_repair_advice(path)}") from None
        if not isinstance(values, dict):
            raise ConfigError(f"the settings file {path} does not hold a JSON object; {_repair_advice(path)}")
        values.pop("previous_cwd", None)  # it now belongs to each session
        known = {key: values.pop(key) for key in KEYS if key in values}
        for typed in [key for key in values if key.lower() in KEYS]:  # accept uppercase keys from manual edits
            known.setdefault(typed.lower(), values.pop(typed))
        if isinstance(known.get("masters"), list):
            known["masters"] = tuple(known["masters"])
        try:
            return cls(**known, unknown=values)
        except ConfigError as error:
            raise ConfigError(f"the settings file {path} is damaged: {error}; {_repair_advice(path)}") from None

    def save(self, path: Path) -> None:
        """Replace the file atomically with mode 0600, creating missing directories."""
        self.check()
        values = {key: getattr(self, key) for key in KEYS} | self.unknown
        # A byte of a local path that is not UTF-8 becomes \udcXX, which JSON reads back unchanged.
        data = (json.dumps(values, indent=2, ensure_ascii=False) + "\n").encode(errors="backslashreplace")
        try:
            target = Path(os.path.realpath(path))  # preserve a symbolic link
            target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            publish_file(target, data, Sync.CONTENT)
        except OSError as error:
            why = error.strerror or error
            raise ConfigError(
                f"cannot write the settings file {path}: {why}; set {ENVIRONMENT_KEY}=FILE to use another file"
            ) from None


def _wait_for_lock(fd: int, path: Path) -> None:
    deadline_s = time.monotonic() + LOCK_TIMEOUT_S
    while time.monotonic() < deadline_s:
        with contextlib.suppress(BlockingIOError):
            lock_file(fd)
            return
        time.sleep(LOCK_PAUSE_S)
    raise ConfigError(f"the settings file {path} is locked; end the stopped `dfs` command that is changing it")


def _is_stored_path(value: object) -> bool:
    try:
        return isinstance(value, str) and paths.normalise(value) == value
    except DfsError:
        return False


def _is_sessions(value: object) -> bool:
    return isinstance(value, dict) and all(
        isinstance(entry, dict)
        and _is_stored_path(entry.get("cwd"))
        and _is_stored_path(entry.get("previous_cwd"))
        and isinstance(entry.get("started"), str)
        for entry in value.values()
    )


def _is_text_or_unset(value: object) -> bool:
    return value is None or (isinstance(value, str) and value != "")


def _is_addresses(value: object) -> bool:
    return (
        isinstance(value, tuple)
        and len(value) <= MASTERS_MAX
        and all(item and _is_text_or_unset(item) for item in value)
    )


def _is_replication(value: object) -> bool:
    return type(value) is int and 0 <= value <= REPLICATION_MAX


def _is_timeout(value: object) -> bool:
    return value is None or (type(value) in (int, float) and 0 < value <= TIMEOUT_S_MAX)  # type: ignore[operator]


def _is_proxy(value: object) -> bool:
    try:
        return value is None or (isinstance(value, str) and bool(split_proxy(value)))
    except ConfigError:
        return False


def _is_yes_or_no(value: object) -> bool:
    return isinstance(value, bool)


# key -> (validator, description of the valid values)
_RULES: Final[dict[str, tuple[Callable[[object], bool], str]]] = {
    "cwd": (_is_stored_path, "an absolute path of the cluster"),
    "cwd_key": (lambda value: isinstance(value, str), "as `dfs config cwd` writes it"),
    "sessions": (_is_sessions, "as `dfs cd` writes it"),
    "config": (_is_text_or_unset, "the path of a cluster.ini"),
    "masters": (_is_addresses, f"a list of at most {MASTERS_MAX} addresses host:port"),
    "cluster": (_is_text_or_unset, "the name of a cluster"),
    "secret_file": (_is_text_or_unset, "the path of the cluster's secret file"),
    "key_file": (_is_text_or_unset, "the path of a key file"),
    "replication": (_is_replication, f"a whole number from 1 to {REPLICATION_MAX}, or 0 for the cluster's default"),
    "timeout_s": (_is_timeout, f"a number of seconds above 0 and at most {TIMEOUT_S_MAX:.0f}"),
    "local_reads": (_is_yes_or_no, "yes or no"),
    "hedged_reads": (_is_yes_or_no, "yes or no"),
    "rack": (_is_text_or_unset, "the name of a rack"),
    "proxy": (_is_proxy, "a SOCKS5 proxy without a password, such as socks5://127.0.0.1:1080"),
    "output": (lambda value: value is None or value in OUTPUTS, f"one of {', '.join(OUTPUTS)}"),
}
KEYS: Final = tuple(_RULES)


def _repair_advice(path: Path) -> str:
    return f"repair it, or reset the settings with: rm {shell_quote(str(path))}"
