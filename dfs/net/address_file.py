"""The file in which a client or a chunk server remembers the masters' addresses after the membership has changed."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from dfs.net.members import valid_addresses
from dfs.runtime.log import get_logger
from dfs.system.files import PUBLIC_MODE, Sync, publish_file

FILE_SIZE_MAX: Final = 16 * 1024  # bytes

log = get_logger(__name__)


class _Content(msgspec.Struct, frozen=True):
    masters: tuple[str, ...]


def load_addresses(path: Path) -> tuple[str, ...]:
    """Return the addresses in a file; none if it is missing or damaged, since the configured ones remain."""
    try:
        with path.open("rb") as file:
            return valid_addresses(msgspec.json.decode(file.read(FILE_SIZE_MAX), type=_Content).masters)
    except OSError, msgspec.MsgspecError, ValueError, RecursionError:
        return ()


def save_addresses(path: Path, addresses: Sequence[str]) -> bool:
    """Replace a file atomically, or delete it if there are no addresses. Return False if that failed."""
    try:
        if not addresses:
            path.unlink(missing_ok=True)
            return True
        publish_file(path, msgspec.json.encode(_Content(tuple(addresses))), Sync.CONTENT, mode=PUBLIC_MODE)
    except OSError as error:
        log.debug("master_addresses_not_saved", path=path, reason=error)
        return False
    return True
