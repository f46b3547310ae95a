"""The key file: an access key with the masters' addresses, which is all that a user needs to reach a cluster.

The file has `name = value` lines. A checksum covers the credential, so that damage is reported as such and not as an
authentication failure. The other values may be edited. No error message quotes a line of the file, because any line of
a damaged file may contain the secret.
"""

import hashlib
import os
import re
import stat
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from dfs import paths
from dfs.config import MASTERS_MAX, decode_text
from dfs.config.values import NAME
from dfs.errors import AlreadyExists, ConfigError, DfsError
from dfs.net.security.access_key import GENERATION_MAX, KEY_ID_SIZE, KEY_SECRET_SIZE, SECRET_NUMBER_MAX, AccessKey
from dfs.net.security.secret_file import why_exposed
from dfs.rules.addresses import split_address
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.system.descriptors import NO_BLOCK, open_file
from dfs.system.files import Sync, publish_file

FORMAT: Final = 1
FILE_SIZE_MAX: Final = 64 * 1024  # bytes; a larger file is not a key file
CHECKSUM_SIZE: Final = 4
EXPIRES_MAX_MS: Final = 253_402_300_799_000  # the end of the year 9999

_HEADER: Final = "# dfs access key. Keep this file private. To use it, run: dfs login FILE"
_SETTING: Final = re.compile(r"([A-Za-z_]{1,32})\s*=\s*(.*)")
_GET_ANOTHER: Final = "copy it again, or ask the administrator for a new one (`dfs key rotate NAME`)"


@dataclass(frozen=True, slots=True)
class KeyFile:
    """The contents of a key file. `name`, `root` and `expires_ms` (0: never) are copies; the masters enforce theirs."""

    key: AccessKey
    masters: tuple[str, ...]
    root: str = paths.ROOT
    name: str = ""
    expires_ms: int = 0

    def to_text(self) -> str:
        """Return the text of the file, which contains the secret."""
        key = self.key
        values = {
            "format": FORMAT,
            "name": self.name,
            "cluster": key.cluster,
            "masters": ", ".join(self.masters),
            "root": quote(self.root, errors="surrogateescape"),  # a path may contain line breaks and spaces
            "expires": _time_text(self.expires_ms) if self.expires_ms else "never",
            "id": key.id.hex(),
            "generation": key.generation,
            "secret_number": key.secret_number,
            "secret": key.secret.hex(),
            "checksum": _checksum(key).hex(),
        }
        return "\n".join([_HEADER, *(f"{name} = {value}" for name, value in values.items())]) + "\n"

    @classmethod
    def parse(cls, data: bytes, source: str) -> KeyFile:
        """Parse the bytes of a key file; raise a `ConfigError` that names `source` and the cause."""
        values = _settings(data, source)

        def get[T](name: str, convert: Callable[[str], T], wanted: str, default: str | None = None) -> T:
            text = values.get(name, default)
            if text is None:
                raise _damaged(source, f"`{name}` is missing")
            try:
                return convert(text)
            except ValueError, OverflowError, DfsError:
                raise _damaged(source, f"`{name}` must be {wanted}") from None

        if (found := get("format", _number(GENERATION_MAX), "a number")) != FORMAT:
            raise ConfigError(f"the key file {source} has format {found}, but this release reads {FORMAT}; upgrade dfs")
        key = AccessKey(
            get("cluster", _cluster_name, "the name of a cluster"),
            get("id", _key_id, f"{2 * KEY_ID_SIZE} hex digits"),
            get("generation", _number(GENERATION_MAX), f"a number from 0 to {GENERATION_MAX}"),
            get("secret_number", _number(SECRET_NUMBER_MAX), f"a number from 0 to {SECRET_NUMBER_MAX}"),
            get("secret", _hex(KEY_SECRET_SIZE), f"{2 * KEY_SECRET_SIZE} hex digits"),
        )
        if get("checksum", _hex(CHECKSUM_SIZE), f"{2 * CHECKSUM_SIZE} hex digits") != _checksum(key):
            raise _damaged(
                source, "`checksum` does not match `cluster`, `id`, `generation`, `secret_number` and `secret`"
            )
        return cls(
            key,
            get("masters", _addresses, f"1 to {MASTERS_MAX} addresses (host:port), separated by commas"),
            get("root", _root, "an absolute path"),
            get("name", _printable, "printable text", ""),
            get("expires", _time_ms, "`never` or a time such as 2030-01-31T12:00:00Z", "never"),
        )

    @classmethod
    def load(cls, path: str | Path, *, check_mode: bool = True) -> KeyFile:
        """Read a key file; raise `ConfigError` if it is unreadable, damaged, expired or open to other users."""
        path = Path(path)
        data, exposure = _read(path)
        found = cls.parse(data, str(path))
        if check_mode and exposure:
            raise ConfigError(f"the key file {path} {exposure}")
        if 0 < found.expires_ms <= SYSTEM_CLOCK.wall_ms():
            raise ConfigError(
                f"the access key in {path} expired at {_time_text(found.expires_ms)}; "
                "ask the administrator for a new key file"
            )
        return found

    def write(self, path: str | Path, *, overwrite: bool = False) -> None:
        """Create the file atomically and durably with mode 0600; raise `AlreadyExists` or `ConfigError`."""
        path = Path(path)
        try:
            publish_file(path, self.to_text().encode(), Sync.FULL, overwrite=overwrite)
        except FileExistsError:
            raise AlreadyExists(f"the key file {path} already exists and was not changed") from None
        except OSError as error:
            raise ConfigError(f"the key file {path} cannot be written: {error.strerror}") from None


def _read(path: Path) -> tuple[bytes, str | None]:
    try:
        fd = open_file(path, os.O_RDONLY | NO_BLOCK)  # do not block if the path is a FIFO
        try:
            if not stat.S_ISREG(os.fstat(fd).st_mode):
                raise ConfigError(f"the key file {path} is not a regular file")
            return os.read(fd, FILE_SIZE_MAX + 1), why_exposed(fd, path)
        finally:
            os.close(fd)
    except FileNotFoundError:
        raise ConfigError(f"the key file {path} does not exist") from None
    except OSError as error:
        raise ConfigError(f"the key file {path} cannot be read: {error.strerror}") from None


def _settings(data: bytes, source: str) -> dict[str, str]:
    """Split a key file into its settings. Unknown names are kept, because a later release may add some."""
    if len(data) > FILE_SIZE_MAX:
        raise _not_a_key_file(source, f"it is larger than {FILE_SIZE_MAX} bytes")
    try:
        lines = [line.strip() for line in decode_text(data).split("\n")]
    except ConfigError as error:
        raise ConfigError(f"the key file {source} cannot be decoded: {error.message}") from None
    if not any(lines):
        raise _damaged(source, "it is empty")
    matches = {number: _SETTING.fullmatch(line) for number, line in enumerate(lines, 1) if line and line[0] != "#"}
    names = {match[1].lower() for match in matches.values() if match}
    if _HEADER not in lines and not names & {"secret", "generation", "checksum"}:
        is_config = "[cluster]" in lines
        raise _not_a_key_file(source, "it is a cluster.ini" if is_config else "it contains no access key")
    values: dict[str, str] = {}
    for number, match in matches.items():
        if match is None:
            raise _damaged(source, f"line {number} is not `name = value`")
        if values.setdefault(match[1].lower(), match[2]) != match[2]:
            raise _damaged(source, f"line {number} repeats a setting with a different value")
    return values


def _damaged(source: str, cause: str) -> ConfigError:
    return ConfigError(f"the key file {source} is damaged: {cause}; {_GET_ANOTHER}")


def _not_a_key_file(source: str, cause: str) -> ConfigError:
    return ConfigError(f"the file {source} is not a key file: {cause}; an administrator can run `dfs key create`")


def _checksum(key: AccessKey) -> bytes:
    text = f"dfs key file {key.cluster} {key.id.hex()} {key.generation} {key.secret_number} {key.secret.hex()}"
    return hashlib.sha256(text.encode()).digest()[:CHECKSUM_SIZE]


def _time_text(time_ms: int) -> str:
    seconds = -(-min(time_ms, EXPIRES_MAX_MS) // 1000)  # round up, so that the file never expires before the key
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


# --- value converters; each raises `ValueError` or a `DfsError` ---------------------------------------


def _require(is_valid: object) -> None:
    if not is_valid:
        raise ValueError


def _number(high: int) -> Callable[[str], int]:
    def convert(text: str) -> int:
        _require(text.isascii() and text.isdigit() and int(text) <= high)
        return int(text)

    return convert


def _hex(size: int) -> Callable[[str], bytes]:
    def convert(text: str) -> bytes:
        _require(len(value := bytes.fromhex(text)) == size)
        return value

    return convert


def _key_id(text: str) -> bytes:
    _require(any(value := _hex(KEY_ID_SIZE)(text)))
    return value


def _cluster_name(text: str) -> str:
    _require(NAME.fullmatch(text))
    return text


def _printable(text: str) -> str:
    _require(text.isprintable())
    return text


def _addresses(text: str) -> tuple[str, ...]:
    addresses = tuple(text.replace(",", " ").split())
    _require(1 <= len(addresses) <= MASTERS_MAX)
    for address in addresses:
        _require(not re.search("[;\"']", split_address(address)[0]))
    return addresses


def _root(text: str) -> str:
    _require(text.startswith("/"))
    return paths.normalise(unquote(text, errors="surrogateescape"))


def _time_ms(text: str) -> int:
    if text.lower() == "never":
        return 0
    moment = datetime.fromisoformat(text)
    _require(moment.tzinfo is not None and moment.timestamp() >= 1)
    return min(int(moment.timestamp()) * 1000, EXPIRES_MAX_MS)
