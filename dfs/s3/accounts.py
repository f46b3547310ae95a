"""Authentication of requests, and the client that acts as each access key.

The gateway holds the cluster secret to derive the secrets of access keys, which a signature check needs. It sends every
request to the masters as the key that signed it, so the masters enforce the key's rights and its revocation. Only the
data of a large download is read with the cluster secret, after the key has opened the file (`Core.adopt`).

Credentials that the operator chose differ only in the ID and the secret of the signature. A rotation of their key ends
them too (dfs/s3/chosen_secrets.py).
"""

import math
import re
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from dfs.client import DfsClient
from dfs.errors import ConfigError, NotFound
from dfs.http.auditing import ForwardingClient
from dfs.http.messages import require_thread
from dfs.net.messages import KeyRecord
from dfs.s3.credentials import Credential
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.signature import Signature

ACCOUNTS_MAX: Final = 256  # cached per worker; each has connections to the cluster
RECORD_AGE_MAX_S: Final = 1.0  # a request that needs no master notices a revocation or new grants within this time
_KEY_ID: Final = re.compile(r"[0-9A-F]{32}")


class KeyRefused(S3Error):
    """The refusal of a key that exists. `is_authenticated` means that the request was signed with its secret."""

    def __init__(self, code: str, message: str, key: KeyRecord, *, is_authenticated: bool) -> None:
        super().__init__(code, message)
        self.key, self.is_authenticated = key, is_authenticated


def parse_key_id(text: str) -> bytes:
    """Return the ID that a request names, or nothing if the text cannot be one."""
    return bytes.fromhex(text) if _KEY_ID.fullmatch(text) else b""


@dataclass(eq=False)
class Account:
    """An access key and its client. The client is closed when neither the cache nor a request refers to the account."""

    record: KeyRecord
    secret: str = field(repr=False)  # with which requests are signed
    client: DfsClient
    checked_s: float
    node: DfsClient
    full_trees: set[str] = field(default_factory=set)  # the roots below which a quota has refused the last small put

    def __post_init__(self) -> None:
        weakref.finalize(self, self.client.close)

    def reload(self) -> KeyRecord:
        """Look up the key, for a decision that must not rest on the cache. This does not check that it is valid."""
        require_thread()
        return self.follow(self.node.keys.get(self.record.key_id))

    def follow(self, record: KeyRecord) -> KeyRecord:
        """Take over a newer record unless the key was rotated, and return it. An equal one keeps its indexes."""
        if record == (known := self.record):
            return known
        if record.generation == known.generation:
            self.record = record
        return record

    def satisfies(self, condition: Callable[[KeyRecord], object]) -> bool:
        """Whether the key meets a condition. No refusal rests on the cache, so a new grant applies at once."""
        return bool(condition(self.record) or condition(self.reload()))

    def roots_in(self, path: str) -> tuple[str, ...]:
        """Return the outermost directories at or below a path in which the key has rights."""
        grants = self.record.grants
        return (path,) if grants.rights_at(path) else grants.roots(below=path)

    def reaches(self, path: str) -> bool:
        """Whether the key has rights at or below a path, which need not exist."""
        return self.satisfies(lambda key: key.grants.is_ancestor(path) or self.roots_in(path))

    def check_active(self) -> None:
        """Raise `S3Error` if the key has been invalid for more than `RECORD_AGE_MAX_S`.

        Chunk servers do not notice a revocation during reads with the cluster secret, so call this between them.
        """
        if (now_s := time.monotonic()) - self.checked_s >= RECORD_AGE_MAX_S:
            record = self.reload()
            _require_active(record)
            _secret_of(self.node, record)  # raises if the cluster secret was dropped
            if record.generation != self.record.generation:
                raise S3Error("InvalidAccessKeyId", "The access key was rotated.")
            self.checked_s = now_s


class Accounts:
    """The accounts of the most recently used access keys. Thread-safe."""

    def __init__(self, node: DfsClient, credentials: Iterable[Credential] = ()) -> None:
        self._node = node
        self._chosen = {credential.access_key_id: credential for credential in credentials}
        self._chosen_secrets = {credential.secret for credential in self._chosen.values()}
        self._cached: dict[str | bytes, Account] = {}  # by the chosen ID, or else by the ID of the key
        self._lock = threading.Lock()

    def close(self) -> None:
        self._cached.clear()

    def invalidate(self) -> None:
        """Make the next use of each account look up its key."""
        with self._lock:
            for account in self._cached.values():
                account.checked_s = -math.inf

    def claimed_key(self, access_key_id: str) -> str:
        """Return the text for `parse_key_id` to log. A client that swaps its credentials sends a secret as the ID."""
        if chosen := self._chosen.get(access_key_id):
            return chosen.key_id.hex().upper()
        return "" if access_key_id in self._chosen_secrets else access_key_id

    def authenticate(self, signature: Signature) -> Account:
        """Return the account of the key that made a signature, or raise `S3Error`."""
        chosen = self._chosen.get(signature.key_id)
        key_id = chosen.key_id if chosen else parse_key_id(signature.key_id)
        account = self._recent(name := signature.key_id if chosen else key_id)
        if account and signature.verify(account.secret):
            return account
        now_s, record = time.monotonic(), self._record(key_id)  # the key may have been rotated just now
        derived = _secret_of(self._node, record)
        secret = chosen.secret if chosen else derived
        if not signature.verify(secret):
            hint = "" if chosen else ", which changes when the key is rotated"
            raise KeyRefused(
                "SignatureDoesNotMatch",
                f"The request signature is wrong. Check the secret access key{hint}, and that no proxy changes the "
                "request.",
                record,
                is_authenticated=False,
            )
        if chosen and chosen.generation != record.generation:
            message = "The access key was rotated, so the gateway needs a new secret for this ID."
            raise KeyRefused("InvalidAccessKeyId", message, record, is_authenticated=False)
        return self._account(name, record, secret, now_s)

    def of_key(self, key_id: bytes) -> Account:
        """Return the account that a bucket's setting acts as; raise `S3Error` unless its key is active."""
        if account := self._recent(key_id):
            return account
        now_s, record = time.monotonic(), self._record(key_id)
        return self._account(key_id, record, _secret_of(self._node, record), now_s)

    def _recent(self, name: str | bytes) -> Account | None:
        account = self._cached.get(name)
        return account if account and time.monotonic() - account.checked_s < RECORD_AGE_MAX_S else None

    def _account(self, name: str | bytes, record: KeyRecord, secret: str, now_s: float) -> Account:
        _require_active(record)
        with self._lock:
            account = self._cached.pop(name, None)
            if account is None or (account.secret, account.record.generation) != (secret, record.generation):
                account = Account(record, secret, ForwardingClient(self._node, record), now_s, self._node)
            account.follow(record)
            account.checked_s, self._cached[name] = now_s, account
            if len(self._cached) > ACCOUNTS_MAX:
                del self._cached[next(iter(self._cached))]
            return account

    def _record(self, key_id: bytes) -> KeyRecord:
        require_thread()
        try:
            if key_id:
                return self._node.keys.get(key_id)
        except NotFound:
            pass
        raise S3Error(
            "InvalidAccessKeyId",
            "The access key ID does not exist; create a key with `dfs key create`. If it did exist, see `dfs status`.",
        )


def _secret_of(node: DfsClient, record: KeyRecord) -> str:
    try:
        return node.keys.key_file(record).key.secret.hex()
    except ConfigError:
        raise KeyRefused(
            "InvalidAccessKeyId",
            "The cluster secret of the access key was dropped, or is missing from the gateway's secret file.",
            record,
            is_authenticated=False,
        ) from None


def _require_active(record: KeyRecord) -> None:
    if (status := record.status(int(time.time() * 1000))) != "active":
        todo = " See `dfs status` and `dfs key enable`." if status == "disabled" else ""
        raise KeyRefused("InvalidAccessKeyId", f"The access key is {status}.{todo}", record, is_authenticated=True)
