"""Parse mount options and sources, from the command line and from /etc/fstab. No I/O."""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from dfs.config import parse_duration, parse_size
from dfs.errors import ConfigError, DfsError

TIMEOUT_S: Final = 30.0  # for one request to the cluster
TIMEOUT_MIN_S: Final = 1.0
MEMORY_SIZE: Final = 256 * 1024 * 1024  # limit of dirty data, in bytes
MEMORY_SIZE_MIN: Final = 1024 * 1024
CACHED_INODES: Final = 200_000  # limit of the node table, at about 800 bytes each
CACHED_INODES_MIN: Final = 1000  # one READDIRPLUS reply can add hundreds
DEFAULT_LABEL: Final = "dfs"  # in a source such as dfs:/projects, it stands for any cluster
# Generic options of mount(8) that have no effect here: a mount is always nosuid and nodev, stores no access times, and
# commits directory changes as `close=` selects.
_IGNORED: Final = re.compile(
    r"defaults|_netdev|nofail|silent|loud|dirsync|comment|u?helper|[xX]-.*|r?(shared|slave|unbindable)|rprivate"
    r"|(no)?(auto|users?|owner|group|dev|suid|iversion|mand|lazytime|(dir|strict)?atime|relatime)"
)
_SELINUX: Final = ("context", "fscontext", "defcontext", "rootcontext")  # passed to the kernel
_WORD: Final = re.compile(r'(?:"[^"]*"|[^,])+')  # a quoted value may contain commas


@dataclass(frozen=True, slots=True)
class MountOptions:
    """The options of a mount.

    The field names are part of the handover format (`Task.to_text`): do not rename them.
    """

    is_read_only: bool = False
    is_shared: bool | None = None  # allow_other; None: only if root mounts with the cluster secret
    is_async: bool = False  # write-back (dfs.mount.write_back)
    timeout_s: float = TIMEOUT_S
    memory_size: int = MEMORY_SIZE
    has_locks: bool = True  # locks are cluster-wide instead of local to the mount
    config: str = ""  # the path of cluster.ini
    log: str = ""  # the path of the log file
    has_programs: bool = True  # exec: programs can be run from the mount
    is_patient: bool = False  # wait: mount at once, and retry until the cluster is reachable
    follows_symlinks: bool = True
    is_remount: bool = False
    selinux: tuple[str, ...] = ()  # whole options, such as context=...
    key_file: str | None = None
    has_close_to_open: bool = True  # cto: every `open` asks the masters for the current revision
    cached_inodes: int = CACHED_INODES
    is_hard: bool | None = None  # calls wait through an outage; None: the cluster's `hard_mounts` decides
    shows_s3_metadata: bool = True  # as the extended attribute user.dfs.s3


def _parse_locks(text: str) -> bool:
    if text not in ("global", "local"):
        raise ConfigError("expected global or local")
    return text == "global"


def _parse_close(text: str) -> bool:
    if text not in ("sync", "async"):
        raise ConfigError("expected sync or async")
    return text == "async"


def _parse_inodes(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,12}", text) or int(text) < CACHED_INODES_MIN:
        raise ConfigError(f"expected a number of at least {CACHED_INODES_MIN}")
    return int(text)


# By option name: the field of `MountOptions`, and the parser of its value.
_WITH_VALUE: Final[dict[str, tuple[str, Callable[[str], object]]]] = {
    "timeout": ("timeout_s", parse_duration),
    "memory": ("memory_size", parse_size),
    "cached_inodes": ("cached_inodes", _parse_inodes),
    "locks": ("has_locks", _parse_locks),
    "close": ("is_async", _parse_close),
    "config": ("config", str),
    "key_file": ("key_file", str),
    "log": ("log", str),
}
# By option name: the field, and the value that the option gives it.
_FLAGS: Final[dict[str, tuple[str, bool]]] = {
    "ro": ("is_read_only", True),
    "rw": ("is_read_only", False),
    "exec": ("has_programs", True),
    "noexec": ("has_programs", False),
    "symfollow": ("follows_symlinks", True),
    "nosymfollow": ("follows_symlinks", False),
    "allow_other": ("is_shared", True),
    "no_allow_other": ("is_shared", False),
    "cto": ("has_close_to_open", True),
    "nocto": ("has_close_to_open", False),
    "s3_metadata": ("shows_s3_metadata", True),
    "no_s3_metadata": ("shows_s3_metadata", False),
    "hard": ("is_hard", True),
    "soft": ("is_hard", False),
    "wait": ("is_patient", True),
    "remount": ("is_remount", True),
}
# Deprecated names. mount(8) does not pass `private` or `async` to a helper, so they have no effect in /etc/fstab.
_ALIASES: Final = {"private": "no_allow_other", "async": "close=async", "sync": "close=sync"}
_REMOUNTABLE_FIELDS: Final = ("is_read_only", "has_programs", "follows_symlinks", "is_remount")
_NAMES_WITH_VALUE: Final = (*_WITH_VALUE, *_SELINUX)
NAMES: Final = (*_FLAGS, *(f"{name}=" for name in _NAMES_WITH_VALUE))  # as they are shown to the user


def split_source(source: str) -> tuple[str, str]:
    """Split `[LABEL:]PATH` into the label and an absolute path. A bare word such as `none` is a label."""
    if source.startswith("/"):
        return DEFAULT_LABEL, source
    label, _, path = source.partition(":")
    if not path.startswith("/"):
        path = f"/{path}"
    return label or DEFAULT_LABEL, path


def _words(text: str) -> list[str]:
    """Split a list into its options, each `NAME` or `NAME=VALUE`, and replace the deprecated names."""
    return [_ALIASES.get(word, word) for word in _WORD.findall(text)]


def _name_of(word: str) -> str:
    name, _, _ = word.partition("=")
    return name


def without_unknown(text: str) -> str:
    """Remove the options that `parse_options` does not know, for `mount -s`."""
    known = {*_FLAGS, *_NAMES_WITH_VALUE}
    return ",".join(word for word in _words(text) if _name_of(word) in known)


def not_remountable(text: str) -> list[str]:
    """Return the options in a valid list that a remount cannot change."""
    fixed = set(_SELINUX)
    for name, (field, _) in (_FLAGS | _WITH_VALUE).items():
        if field not in _REMOUNTABLE_FIELDS:
            fixed.add(name)
    return [word for word in _words(text) if _name_of(word) in fixed]


def parse_options(text: str, defaults: MountOptions) -> MountOptions:
    """Apply a comma-separated list to `defaults`; the last value wins. Raise `ConfigError` for an invalid option."""
    changes: dict[str, Any] = {}
    for word in _words(text):
        name, has_value, value = word.partition("=")
        if _IGNORED.fullmatch(name):
            continue
        if has_value and name in _SELINUX:
            changes["selinux"] = (*changes.get("selinux", ()), word)
        elif has_value and name in _WITH_VALUE:
            field, parse = _WITH_VALUE[name]
            try:
                changes[field] = parse(value)
            except DfsError as error:
                raise ConfigError(f"invalid mount option {word!r}: {error.message}") from None
        elif not has_value and name in _FLAGS:
            field, is_on = _FLAGS[name]
            changes[field] = is_on
        else:
            raise ConfigError(f"unknown mount option {word!r}; valid options: {', '.join(NAMES)}")
    if "timeout_s" in changes:
        changes.setdefault("is_hard", False)  # a timeout implies `soft`
    options = replace(defaults, **changes)
    if options.timeout_s < TIMEOUT_MIN_S or options.memory_size < MEMORY_SIZE_MIN:
        raise ConfigError(f"timeout must be at least {TIMEOUT_MIN_S:g} s and memory at least {MEMORY_SIZE_MIN} bytes")
    return options
