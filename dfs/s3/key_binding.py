"""Finds or creates the access key that each of the operator's S3 credentials acts as.

A key that the environment's credentials created before release 0.6.0 lacks `govern`. To give them that right, move
them to a new section of the credentials file.
"""

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.startup import once_accepted
from dfs.errors import AlreadyExists, ConfigError, InvalidArgument, NotFound
from dfs.net.messages import KeyRecord, KeyRights, KeyState
from dfs.net.security.access_key import KEY_ID_SIZE
from dfs.runtime.log import get_logger
from dfs.s3.chosen_secrets import ChosenSecrets
from dfs.s3.credentials import ID_VARIABLE, Choice, Credential

REVOKED_SUFFIX: Final = "-revoked"  # of a revoked key whose own name another key has

log = get_logger(__name__)


def bind(node: DfsClient, root: str, choices: Sequence[Choice]) -> tuple[Credential, ...]:
    """Find or create the access key of each choice; raise `ConfigError`. `node` holds the cluster secret.

    An invalid key is only logged, so that revoking one user does not keep the gateway from starting for the others.
    """
    secrets = ChosenSecrets(node)  # first, so that each recorded secret has its key in the list
    keys, now_ms, credentials = node.keys.list(), node.keys.now_ms(), list[Credential]()
    for choice in choices:
        key_id = _described_key_id(choice.key) if choice.key else _own_key_id(choice.access_key_id)
        if secrets.is_recorded(choice.secret, key_id) and all(key.key_id != key_id for key in keys):
            # A full table has dropped the revoked key, which must not be created again.
            log.warning("credentials_refused", source=choice.source, status="revoked", action="remove the credentials")
            continue
        if choice.rights:
            key = _described_key(node, root, choice)
        else:
            key = named_key(choice, keys) if choice.key else _own_key(node, root, choice)
        secrets.record(choice.secret, key)
        generation = secrets.generation_of(choice.secret, key)
        if (status := _status(key, generation, now_ms)) == "active":
            log.info("credentials_loaded", source=choice.source, key=key.name, directory=key.root)
        else:
            action = _remedy(choice, key, status)
            log.warning("credentials_refused", source=choice.source, key=key.name, status=status, action=action)
        credentials.append(Credential(choice.access_key_id, choice.secret, key.key_id, generation))
    return tuple(credentials)


def named_key(choice: Choice, keys: Sequence[KeyRecord]) -> KeyRecord:
    """Return the key that a section names. A reused name means its first key, so a revocation outlasts a new key."""
    found = [key for key in keys if key.key_id.hex() == choice.key.lower()]
    found = found or [key for key in keys if key.name == choice.key]
    if not found:
        raise ConfigError(
            f"{choice.source}: no access key has this name or ID; create it with `dfs key create`, or add a line such "
            "as `rights = read,list,write` and one such as `path = /BUCKET` to the section"
        )
    return min(found, key=lambda key: (key.state is not KeyState.REVOKED, key.created_ms))


def _described_key(node: DfsClient, root: str, choice: Choice) -> KeyRecord:
    """Return the key of a section that has `rights`, and create it if it never existed.

    Its ID is derived from its name, so concurrent gateways create one key, and none creates a revoked key again.
    """
    path, key_id = choice.path or root, _described_key_id(choice.key)
    if not paths.overlap(path, root):
        raise ConfigError(f"{choice.source}: path is outside of {paths.shown(root)}, where the buckets are")

    def exists() -> bool:
        return any(choice.key in (key.name, key.key_id.hex()) or key.key_id == key_id for key in node.keys.list())

    if not exists():
        if not choice.path:
            raise ConfigError(
                f"{choice.source}: a new access key needs a line `path = DIRECTORY`; for all buckets, that is "
                f"{paths.shown(root)}"
            )
        with suppress(AlreadyExists, InvalidArgument):  # another gateway was faster, or the name is invalid
            once_accepted(partial(node.keys.create, choice.key, path, KeyRights(choice.rights).names, key_id=key_id))
        if not exists():
            raise ConfigError(f"{choice.source}: the text in brackets is not a valid name of an access key")
    key = named_key(choice, node.keys.list())
    if key.state is KeyState.REVOKED or (key.rights, key.root) == (choice.rights, path):
        return key
    remedy = "remove `rights` and `path` from the section, and use `dfs key grant`"
    if key.granted and key.key_id == key_id:  # a change of one user's grants must not keep the gateway from starting
        log.warning("credentials_rights_ignored", source=choice.source, key=key.name, action=remedy)
        return key
    raise ConfigError(
        f"{choice.source}: the access key {key.name!r} already exists with the rights "
        f"{','.join(KeyRights(key.rights).names)} on {paths.shown(key.root)}; put a new name in the brackets, "
        f"or {remedy}"
    )


def find_key(node: DfsClient, choice: Choice) -> KeyRecord:
    """Return the key that `bind` found or created for a choice; raise `ConfigError`."""
    if choice.key:
        return named_key(choice, node.keys.list())
    try:
        return node.keys.get(_own_key_id(choice.access_key_id))
    except NotFound:
        raise ConfigError(f"{choice.source}: no S3 gateway has started with these credentials yet") from None


def _described_key_id(name: str) -> bytes:
    return hashlib.sha256(f"dfs s3 key {name}".encode()).digest()[:KEY_ID_SIZE]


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
            once_accepted(partial(node.keys.create, name, root, "read,list,write,govern", key_id=key_id))
    key = node.keys.get(key_id)
    if not (key.granted or paths.is_below(root, key.root)):
        raise ConfigError(
            f"{ID_VARIABLE} belongs to the access key {key.name!r}, which was created for the directory "
            f"{paths.shown(key.root)} and cannot use all of --root; choose another ID, or give this one to another key "
            "with --credentials"
        )
    return key


def refusals(node: DfsClient, choices: Sequence[Choice]) -> Iterator[str]:
    """Yield the reason and the remedy for each bound choice whose key is not active, or was rotated."""
    secrets = ChosenSecrets(node)
    for choice in choices:
        key = find_key(node, choice)
        status = _status(key, secrets.generation_of(choice.secret, key), node.keys.now_ms())
        if status != "active":
            yield f"the access key {key.name} is {status}; {_remedy(choice, key, status)}"


def _status(key: KeyRecord, generation: int, now_ms: int) -> str:
    """Return the status of a key, or "rotated" if it is active but no longer has the generation of a chosen secret."""
    status = key.status(now_ms)
    return "rotated" if status == "active" and generation != key.generation else status


def _remedy(choice: Choice, key: KeyRecord, status: str) -> str:
    if status == "rotated":
        return "choose a new secret, and restart"
    if key.state is KeyState.DISABLED:
        return f"enable the key with `dfs key enable {key.name}`"
    if key.state is not KeyState.REVOKED:
        return f"enable the key with `dfs key rotate {key.name}`, and choose a new secret"
    if choice.rights:
        return "remove the section, or put a new name in its brackets"
    if choice.key:
        return "remove the section, or put the ID of a new key in its brackets"
    return f"choose another {ID_VARIABLE}, or give this one to a new key with --credentials"
