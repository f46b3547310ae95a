"""The credential of an access key, and its derivation from the cluster secret.

No node stores the secret of an access key. A node derives it when a peer names the key in its hello. Whether the key
exists, and what it may do, is recorded in the masters' key table.
"""

import hashlib
import hmac
import re
import struct
from dataclasses import dataclass, field
from typing import Final, NoReturn

from dfs.errors import InvalidArgument

KEY_ID_SIZE: Final = 16
KEY_SECRET_SIZE: Final = 32
GENERATION_MAX: Final = 2**32 - 1
SECRET_NUMBER_MAX: Final = 255

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
_IDENTITY = struct.Struct(f"<{KEY_ID_SIZE}sI")  # key ID, generation


@dataclass(frozen=True, slots=True)
class AccessKey:
    """The credential with which a user authenticates. `repr` omits the secret, and pickling is refused.

    `generation` increases when the key is rotated. `secret_number` identifies the cluster secret from which `secret`
    is derived.
    """

    cluster: str
    id: bytes
    generation: int
    secret_number: int
    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if len(self.id) != KEY_ID_SIZE or not any(self.id):  # in a hello, the all-zero ID selects the cluster secret
            raise InvalidArgument(f"the ID of an access key must be {KEY_ID_SIZE} bytes and not all zero")
        if not 0 <= self.generation <= GENERATION_MAX:
            raise InvalidArgument(f"the generation of an access key must be 0 to {GENERATION_MAX}")
        if not 0 <= self.secret_number <= SECRET_NUMBER_MAX:
            raise InvalidArgument(f"the secret number of an access key must be 0 to {SECRET_NUMBER_MAX}")
        if len(self.secret) != KEY_SECRET_SIZE:
            raise InvalidArgument(f"the secret of an access key must be {KEY_SECRET_SIZE} bytes")

    def __reduce__(self) -> NoReturn:
        raise TypeError("an access key cannot be pickled, because that would expose its secret; use a key file")


def check_key_name(name: str) -> None:
    """Raise `InvalidArgument` unless an access key can have this name. Such a name is also a safe file name."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"invalid key name {name[:80]!r}: use 1 to 64 ASCII letters, digits and the characters . _ @ -, "
            "starting with a letter or digit"
        )


def derive_secret(derivation_key: bytes, key_id: bytes, generation: int) -> bytes:
    """Return the secret of one generation of an access key."""
    return hmac.digest(derivation_key, b"dfs access key 1" + _IDENTITY.pack(key_id, generation), hashlib.sha256)
