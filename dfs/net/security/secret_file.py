"""Reading and writing the cluster's secret file.

A file that has never been rotated is one secret, number 0. Rotation converts it to numbered secrets in hex:

    dfs secrets 1
    0 3961… accepted
    1 c07e… current
    end

The first and last lines ensure that a partly copied file is rejected, and not mistaken for other secrets.
"""

import codecs
import enum
import os
import re
import secrets
import stat
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from dfs.errors import AlreadyExists, ConfigError
from dfs.net.security.access_key import SECRET_NUMBER_MAX
from dfs.rules.formatting import shell_quote
from dfs.system import users
from dfs.system.descriptors import NO_BLOCK, acl_exposure, open_file
from dfs.system.files import Sync, publish_file

SECRET_SIZE_MIN: Final = 32  # bytes; a shorter secret could be brute-forced offline from a recorded handshake
SECRET_SIZE_MAX: Final = 4096  # bytes; a larger file is not a secret file
SECRETS_MAX: Final = 8  # in one file
FILE_SIZE_MAX: Final = 4 * SECRET_SIZE_MAX  # bytes, of a file with numbered secrets

_MAGIC: Final = b"dfs secrets "
_HEADER: Final = _MAGIC + b"1"
_TRAILER: Final = b"end"
_ENTRY: Final = re.compile(rb"(\d{1,3}) ((?:[0-9a-fA-F]{2}){%d,}) (current|accepted|keys)" % SECRET_SIZE_MIN)


class SecretState(enum.Enum):
    """What a secret is used for."""

    CURRENT = "current"  # nodes dial and sign with it
    ACCEPTED = "accepted"  # valid for incoming connections and tokens
    KEYS = "keys"  # valid only for the access keys that are derived from it


@dataclass(frozen=True, slots=True)
class Secret:
    """One entry of the secret file. `repr` omits the value."""

    number: int
    value: bytes = field(repr=False)
    state: SecretState


def read_secrets(path: Path) -> tuple[Secret, ...]:
    """Return the secrets in a file; raise `ConfigError` if it is unreadable, invalid or not private."""
    quoted = shell_quote(str(path))
    try:
        fd = open_file(path, os.O_RDONLY | NO_BLOCK)  # do not block if the path is a FIFO
    except FileNotFoundError:
        raise ConfigError(
            f"the secret file {path} does not exist; copy it from another node of the cluster, "
            "or create one for a new cluster with `dfs up`"
        ) from None
    except PermissionError:
        raise ConfigError(
            f"permission denied for the secret file {path}; as root, run: "
            f"chgrp {shell_quote(users.group_name(users.effective_group_id()))} {quoted} && chmod 640 {quoted}"
        ) from None
    except OSError as error:
        raise ConfigError(f"the secret file {path} cannot be opened: {error.strerror}") from None
    try:
        status = os.fstat(fd)  # check the open file, so that it cannot be replaced between check and read
        if not stat.S_ISREG(status.st_mode):
            raise ConfigError(f"the secret file {path} is not a regular file")
        if exposure := why_exposed(fd, path):
            raise ConfigError(f"the secret file {path} {exposure}")
        content = os.read(fd, FILE_SIZE_MAX + 1)
    except OSError as error:
        raise ConfigError(f"the secret file {path} cannot be read: {error.strerror}") from None
    finally:
        os.close(fd)
    return parse_secrets(content, path)


def parse_secrets(content: bytes, path: Path) -> tuple[Secret, ...]:
    """Return the secrets in the content of a secret file; raise `ConfigError`. `path` is named in errors."""
    text = content.removeprefix(codecs.BOM_UTF8).lstrip()
    size_max = FILE_SIZE_MAX if text.startswith(_MAGIC) else SECRET_SIZE_MAX
    if len(content) > size_max:
        raise ConfigError(f"the secret file {path} is larger than {size_max} bytes; is it the right file?")
    if text.startswith(_MAGIC):
        try:
            return _parse_numbered([line.split() for line in text.splitlines() if line.strip()])
        except ConfigError as error:
            raise ConfigError(
                f"the secret file {path} is damaged: {error.message}; copy it again from another node"
            ) from None
    secret = content.strip()
    if len(secret) < SECRET_SIZE_MIN:
        raise ConfigError(
            f"the secret file {path} has {len(secret)} bytes, at least {SECRET_SIZE_MIN} are needed; "
            "write 64 random hex digits into it, the same on every node"
        )
    return (Secret(0, secret, SecretState.CURRENT),)


def _parse_numbered(lines: list[list[bytes]]) -> tuple[Secret, ...]:
    """Parse the words of each line. Errors never quote a line, because it may contain a secret."""
    if lines[0] != _HEADER.split():
        raise ConfigError("its first line names an unknown format")
    if lines[-1] != [_TRAILER]:
        raise ConfigError("it is incomplete")
    found = []
    for position, words in enumerate(lines[1:-1], start=1):
        match = _ENTRY.fullmatch(b" ".join(words))
        if match is None or int(match[1]) > SECRET_NUMBER_MAX:
            raise ConfigError(f"entry {position} is not of the form NUMBER SECRET STATE")
        found.append(Secret(int(match[1]), bytes.fromhex(match[2].decode()), SecretState(match[3].decode())))
    if len(found) > SECRETS_MAX:
        raise ConfigError(f"it has more than {SECRETS_MAX} secrets")
    if len({secret.number for secret in found}) < len(found):
        raise ConfigError("a secret number appears twice")
    if sum(secret.state is SecretState.CURRENT for secret in found) != 1:
        raise ConfigError("exactly one secret must be current")
    return tuple(found)


def format_secrets(found: Sequence[Secret]) -> bytes:
    """Return the content of a secret file with numbered secrets."""
    entries = [f"{secret.number} {secret.value.hex()} {secret.state.value}".encode() for secret in found]
    return b"\n".join([_HEADER, *entries, _TRAILER, b""])


def secret_mode_for(mode: int, owner: int, user: int) -> int | None:
    """Return the mode that `user` should give a secret file, or None if its current mode is safe.

    The group may read a file owned by root or by another user. This allows sharing with `root:dfs 0640`, and the 0440
    that container orchestrators use. On a non-root user's own file, group access is rejected, as it is for SSH keys.
    """
    is_shared = owner == 0 or owner != user
    if not mode & (0o037 if is_shared else 0o077):
        return None
    return 0o640 if is_shared else 0o600


def why_exposed(fd: int, path: Path) -> str | None:
    """If other users have access to an open secret or key file, return a phrase with the cause and the remedy."""
    status = os.fstat(fd)
    mode = stat.S_IMODE(status.st_mode)
    if users.HAS_OWNERS and (safe := secret_mode_for(mode, status.st_uid, users.effective_user_id())) is not None:
        return f"has mode {mode:04o}, which gives other users access; run: chmod {safe:o} {shell_quote(str(path))}"
    return acl_exposure(fd, path)


def make_secret(path: Path) -> None:
    """Durably create a secret file of mode 0600 with 32 random bytes in hex; raise `AlreadyExists` or `ConfigError`.

    The file appears atomically. Of several concurrent callers, exactly one succeeds.
    """
    try:
        publish_file(path, secrets.token_hex(32).encode() + b"\n", Sync.FULL, overwrite=False)
    except FileExistsError:
        raise AlreadyExists(f"the secret file {path} already exists and was not changed") from None
    except OSError as error:
        raise ConfigError(f"the secret file {path} cannot be written: {error.strerror}") from None


def replace_secrets(path: Path, found: Sequence[Secret]) -> None:
    """Replace the secret file atomically and durably, preserving its owner, group and mode; raise `ConfigError`."""
    content = format_secrets(found)
    parse_secrets(content, path)
    target = Path(os.path.realpath(path))  # preserve a symbolic link
    try:
        publish_file(target, content, Sync.FULL, set_rights=partial(users.copy_rights, target.stat()))
    except OSError as error:
        advice = "; run this command as the file's owner or as root" if isinstance(error, PermissionError) else ""
        raise ConfigError(f"the secret file {path} cannot be written: {error.strerror}{advice}") from None
