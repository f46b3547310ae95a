"""The S3 credentials that the operator chooses, and the access key that each of them acts as.

No message quotes a line of a credentials file or the value of a variable, because either may hold a secret.

A credentials file is UTF-8, or UTF-16 with a byte order mark. A value is the rest of its line, without quotes, escapes
or comments, and names may begin with `aws_`. A key that the environment's credentials created below feature level 6
lacks `govern`, also after the upgrade; to give them that right, move them to a new section of the file.
"""

from __future__ import annotations

import hashlib
import re
import stat
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.client.api.keys import parse_rights
from dfs.client.calls.startup import once_accepted
from dfs.config import decode_text
from dfs.errors import AlreadyExists, ConfigError, InvalidArgument, NotFound, Unsupported
from dfs.net.messages import KeyRecord, KeyRights, KeyState
from dfs.net.security.access_key import KEY_ID_SIZE
from dfs.runtime.log import get_logger

REVOKED_SUFFIX: Final = "-revoked"  # of a revoked key whose own name another key has
ID_VARIABLE: Final = "DFS_S3_ACCESS_KEY_ID"
SECRET_VARIABLE: Final = "DFS_S3_SECRET_ACCESS_KEY"  # noqa: S105 - the name of the variable
FILE_SIZE_MAX: Final = 2**20  # bytes
ID_SIZE_MAX: Final = 128  # characters, as are the sizes of secrets
SECRET_SIZE_MIN: Final = 8
SECRET_SIZE_MAX: Final = 256
_ID: Final = re.compile(r"[!-+\--~]+")  # a comma or a space would end the ID in an Authorization header
_SECTION: Final = re.compile(r"\[([^\]]+)\]\s*(#.*)?")
_SETTINGS: Final = ("access_key_id", "secret_access_key")
_KEY_SETTINGS: Final = ("rights", "path")  # as in `dfs key create`

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Choice:
    """An ID and a secret from the place `source`. `key` is the name or ID of an access key, or "" to create one.

    With `rights`, a missing `key` is created for the directory `path`, by default the gateway's root.
    """

    source: str
    access_key_id: str
    secret: str = field(repr=False)
    key: str = field(default="", repr=False)
    rights: int = 0  # KeyRights
    path: str = ""


@dataclass(frozen=True, slots=True)
class Credential:
    """A request that is signed with this ID and secret acts as the access key `key_id`."""

    access_key_id: str
    secret: str = field(repr=False)
    key_id: bytes


# --- reading


def read_choices(file: Path | None, environ: Mapping[str, str]) -> list[Choice]:
    """Return the credentials in a file and in the environment; raise `ConfigError`."""
    choices = [*(() if file is None else parse_credentials(_read(file), str(file))), *from_environment(environ)]
    first: dict[str, Choice] = {}
    for choice in choices:
        if (other := first.setdefault(choice.access_key_id, choice)) is not choice:
            raise ConfigError(f"{choice.source}: the access key ID is also in {other.source}")
    return choices


def parse_credentials(data: bytes, file: str) -> list[Choice]:
    """Parse `[KEY]` sections. A value is the rest of its line; `configparser` would quote lines in its errors."""
    if len(data) > FILE_SIZE_MAX:
        raise ConfigError(f"{file}: larger than {FILE_SIZE_MAX} bytes; is this a credentials file?")
    try:
        lines = [line.strip() for line in decode_text(data).split("\n")]
    except ConfigError as error:
        raise ConfigError(f"{file}: {error.message}") from None
    sections: list[tuple[str, str, dict[str, str]]] = []
    for number, line in enumerate(lines, 1):
        if not line or line[0] in "#;":
            continue
        source, (name, has_value, value) = f"{file}, line {number}", line.partition("=")
        name = name.strip().lower().removeprefix("aws_")
        if section := _SECTION.fullmatch(line):
            sections.append((source, section[1].strip() or section[1], {}))
        elif not has_value or name not in (*_SETTINGS, *_KEY_SETTINGS):
            raise ConfigError(
                f"{source}: expected `[KEY]`, `access_key_id = ID`, `secret_access_key = SECRET`, `rights = RIGHTS` or "
                "`path = DIRECTORY`"
            )
        elif not sections:
            raise ConfigError(f"{source}: a line `[KEY]` with the name of an access key must come first")
        elif name in sections[-1][2]:
            raise ConfigError(f"{source}: {name} is repeated; begin each pair with a line `[KEY]`")
        elif re.search(r"\s[#;]", value.strip()):
            raise ConfigError(f"{source}: a comment would be part of the value; put it on a line of its own")
        else:
            sections[-1][2][name] = value
    if not sections:
        raise ConfigError(f"{file}: contains no credentials")
    return [_with_key_settings(_checked(source, values, _SETTINGS, key), values) for source, key, values in sections]


def _with_key_settings(choice: Choice, values: Mapping[str, str]) -> Choice:
    if values.keys().isdisjoint(_KEY_SETTINGS):
        return choice
    path = values.get("path", "").strip()
    if "path" in values and (not path.startswith("/") or "\0" in path):
        raise ConfigError(f"{choice.source}: path must be an absolute directory of the cluster, such as /photos")
    try:
        rights = parse_rights(values.get("rights", "").strip())
    except InvalidArgument:
        raise ConfigError(f"{choice.source}: rights must be a list of read, list, append, write and govern") from None
    rights |= KeyRights.APPEND if rights & KeyRights.WRITE else 0
    return replace(choice, rights=int(rights), path=path and paths.normalise(path))


def _read(file: Path) -> bytes:
    try:
        with file.open("rb") as stream:
            data = stream.read(FILE_SIZE_MAX + 1)
        if file.stat().st_mode & stat.S_IROTH:  # not an error, because Docker and Kubernetes mount secrets like this
            log.warning("credentials_file_readable_by_all", file=str(file), action="run chmod o-r on it")
    except OSError as error:
        raise ConfigError(f"the credentials file {file} cannot be read: {error.strerror}") from None
    return data


def from_environment(
    environ: Mapping[str, str], names: tuple[str, str] = (ID_VARIABLE, SECRET_VARIABLE)
) -> list[Choice]:
    """Return the credentials in these two variables, if either is set; raise `ConfigError`."""
    return [_checked("the environment", environ, names, "")] if any(map(environ.get, names)) else []


def _checked(source: str, values: Mapping[str, str], names: tuple[str, str], key: str) -> Choice:
    """Validate the ID and the secret, which `values` has under `names`."""
    access_key_id, secret = texts = [values.get(name, "").strip() for name in names]
    for name, text in zip(names, texts, strict=True):
        if not text:
            raise ConfigError(f"{source}: {name} is missing or empty")
        if text[0] == text[-1] and text[0] in "\"'":
            raise ConfigError(f"{source}: {name} is enclosed in quotes, which would be part of it; remove them")
    if len(access_key_id) > ID_SIZE_MAX or not _ID.fullmatch(access_key_id):
        raise ConfigError(f"{source}: {names[0]} must be 1 to {ID_SIZE_MAX} ASCII characters, without spaces or commas")
    if not SECRET_SIZE_MIN <= len(secret) <= SECRET_SIZE_MAX:
        raise ConfigError(f"{source}: {names[1]} must have {SECRET_SIZE_MIN} to {SECRET_SIZE_MAX} characters")
    if not secret.isprintable():
        raise ConfigError(f"{source}: {names[1]} contains a control or invisible character, or is not valid UTF-8")
    return Choice(source, access_key_id, secret, key)


# --- binding to access keys


def bind(node: DfsClient, root: str, choices: Sequence[Choice]) -> tuple[Credential, ...]:
    """Find or create the access key of each choice; raise `ConfigError`. `node` holds the cluster secret.

    An invalid key is only logged, so that revoking one user does not keep the gateway from starting for the others.
    """
    keys, now_ms, credentials = node.keys.list(), node.keys.now_ms(), list[Credential]()
    for choice in choices:
        if choice.rights:
            key = _described_key(node, root, choice)
        else:
            key = named_key(choice, keys) if choice.key else _own_key(node, root, choice)
        if (status := key.status(now_ms)) == "active":
            log.info("credentials_loaded", source=choice.source, key=key.name, directory=key.root)
        else:
            action = _remedy(choice, key)
            log.warning("credentials_refused", source=choice.source, key=key.name, status=status, action=action)
        credentials.append(Credential(choice.access_key_id, choice.secret, key.key_id))
    return tuple(credentials)


def named_key(choice: Choice, keys: Sequence[KeyRecord]) -> KeyRecord:
    """Return the key that a section names. A reused name means its first key, so a revocation outlasts a new key."""
    found = [key for key in keys if key.key_id.hex() == choice.key.lower()]
    found = found or [key for key in keys if key.name == choice.key]
    if not found:
        raise ConfigError(
            f"{choice.source}: no access key has this name or ID; create it with `dfs key create`, or add a line such "
            "as `rights = read,list,write` to the section, and optionally `path = /BUCKET`"
        )
    return min(found, key=lambda key: (key.state is not KeyState.REVOKED, key.created_ms))


def _described_key(node: DfsClient, root: str, choice: Choice) -> KeyRecord:
    """Return the key of a section that has `rights`, and create it if it never existed.

    Its ID is derived from its name, so concurrent gateways create one key, and none creates a revoked key again.
    """
    path, key_id = choice.path or root, hashlib.sha256(f"dfs s3 key {choice.key}".encode()).digest()[:KEY_ID_SIZE]
    if not paths.overlap(path, root):
        raise ConfigError(f"{choice.source}: path is outside of {paths.shown(root)}, where the buckets are")

    def exists() -> bool:
        return any(choice.key in (key.name, key.key_id.hex()) or key.key_id == key_id for key in node.keys.list())

    if not exists():
        with suppress(AlreadyExists, InvalidArgument):  # another gateway was faster, or the name is invalid
            once_accepted(partial(node.keys.create, choice.key, path, KeyRights(choice.rights).names, key_id=key_id))
        if not exists():
            raise ConfigError(f"{choice.source}: the text in brackets is not a valid name of an access key")
    key = named_key(choice, node.keys.list())
    if key.state is not KeyState.REVOKED and (key.rights, key.root) != (choice.rights, path):
        raise ConfigError(
            f"{choice.source}: the access key {key.name!r} already exists with the rights "
            f"{','.join(KeyRights(key.rights).names)} on {paths.shown(key.root)}, which cannot be changed; put a "
            "new name in the brackets, and revoke the old key"
        )
    return key


def find_key(node: DfsClient, choice: Choice) -> KeyRecord:
    """Return the key that `bind` found or created for a choice; raise `ConfigError`."""
    if choice.key:
        return named_key(choice, node.keys.list())
    try:
        return node.keys.get(_own_key_id(choice.access_key_id))
    except NotFound:
        raise ConfigError(f"{choice.source}: no S3 gateway has started with these credentials yet") from None


def _own_key_id(access_key_id: str) -> bytes:
    return hashlib.sha256(f"dfs s3 credentials {access_key_id}".encode()).digest()[:KEY_ID_SIZE]


def is_own_key(name: str, key_id: bytes) -> bool:
    """Whether a gateway gives this name and ID to the key of the credentials in its environment."""
    is_named_by_id = name.removesuffix(REVOKED_SUFFIX) == f"s3-{key_id.hex()}"
    return is_named_by_id or (name.startswith("s3-") and key_id == _own_key_id(name.removeprefix("s3-")))


def _own_key(node: DfsClient, root: str, choice: Choice) -> KeyRecord:
    """Return the key of the credentials in the environment, and create it if it never existed.

    Its ID is derived from the chosen ID. The masters accept an ID once, so concurrent gateways create one key, and no
    gateway can create a revoked key again.
    """
    key_id = _own_key_id(choice.access_key_id)
    names = f"s3-{choice.access_key_id}", f"s3-{key_id.hex()}"
    for name in [name for name in names if choice.secret not in name]:  # names are logged, and IDs may equal secrets
        with suppress(NotFound):
            node.keys.get(key_id)
            break
        with suppress(AlreadyExists, InvalidArgument):  # the name is taken or invalid, or another gateway was faster
            _create_own_key(node, name, root, key_id)
    key = node.keys.get(key_id)
    if not paths.is_below(root, key.root):
        raise ConfigError(
            f"{ID_VARIABLE} belongs to the access key {key.name!r}, which was created for the directory "
            f"{paths.shown(key.root)} and cannot use all of --root; choose another ID, or give this one to another key "
            "with --credentials"
        )
    return key


def _create_own_key(node: DfsClient, name: str, root: str, key_id: bytes) -> None:
    """Create a key with all rights that the cluster knows. A new cluster has its feature level only after a moment."""
    try:
        once_accepted(partial(node.keys.create, name, root, "read,list,write,govern", key_id=key_id))
    except (InvalidArgument, Unsupported):
        once_accepted(partial(node.keys.create, name, root, "read,list,write", key_id=key_id))


def refusals(node: DfsClient, choices: Sequence[Choice]) -> Iterator[str]:
    """Yield the reason and the remedy for each bound choice whose key is not active."""
    for choice in choices:
        key = find_key(node, choice)
        if (status := key.status(node.keys.now_ms())) != "active":
            yield f"the access key {key.name} is {status}; {_remedy(choice, key)}"


def _remedy(choice: Choice, key: KeyRecord) -> str:
    if key.state is KeyState.DISABLED:
        return f"enable the key with `dfs key enable {key.name}`"
    if key.state is not KeyState.REVOKED:
        return f"enable the key with `dfs key rotate {key.name}`"
    if choice.rights:
        return "remove the section, or put a new name in its brackets"
    if choice.key:
        return "remove the section, or put the ID of a new key in its brackets"
    return f"choose another {ID_VARIABLE}, or give this one to a new key with --credentials"
