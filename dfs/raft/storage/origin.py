"""The origin of a master's state, and the rules by which masters with different origins refuse each other.

A restore or an import writes its state at a fixed log index and term, so Raft takes any two such logs for identical.
Each of them therefore records what it began with in `origin.json`. A joining master adopts the origin of its cluster.
A directory has no such file if its cluster began empty, or if a release without origins wrote it.

One limit remains. If a master is restored a second time while all masters that know of its first run are down, it can
form a quorum with masters that never ran. The masters of the first run are refused when they return, and keep their
state.
"""

import hashlib
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import msgspec

from dfs.errors import StorageCorrupt
from dfs.raft.storage.records import RECOVER, RECOVERY_ADVICE
from dfs.raft.wire import Introduction, Origin
from dfs.system.files import Sync, replace_file, sync_directory

__all__ = ["FILE", "Origin", "conflict", "digest_of", "exclusion_text", "load_origin", "merged", "save_origin"]

FILE: Final = "origin.json"
_DIGEST_SIZE: Final = 16
_DECODER: Final = msgspec.json.Decoder(Origin)


def digest_of(pieces: Iterable[bytes]) -> str:
    """Return the digest of a serialized state."""
    digest = hashlib.blake2b(digest_size=_DIGEST_SIZE)
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()


def load_origin(directory: Path) -> Origin | None:
    """Return the origin recorded in a `raft` directory, if any. Raise `StorageCorrupt` or `OSError`."""
    try:
        return _DECODER.decode((directory / FILE).read_bytes())
    except FileNotFoundError:
        return None
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise StorageCorrupt(
            f"{directory / FILE} cannot be read ({error}). Copy it from another master of this cluster, or "
            f"{RECOVERY_ADVICE}"
        ) from None


def save_origin(directory: Path, origin: Origin | None, *, fsync: bool) -> None:
    """Atomically record the origin in a `raft` directory, or remove the record."""
    if origin is not None:
        replace_file(directory / FILE, msgspec.json.encode(origin), Sync.full_if(fsync))
        return
    (directory / FILE).unlink(missing_ok=True)
    if fsync:
        sync_directory(directory)


def merged(own: Origin, other: Origin) -> Origin:
    """Return `own` with the restored disks that only `other` knows."""
    return msgspec.structs.replace(own, disks=other.disks | own.disks)


def conflict(name: str, own: Introduction, peer: str, other: Introduction) -> str:
    """Return why two masters must not share a log, or "" if they may. Both reach the same verdict."""
    if own.origin is not None and other.origin is not None:
        if own.origin.digest == other.origin.digest:
            twice = _restored_twice(name, own, peer, other) or _restored_twice(peer, other, name, own)
            return twice and (
                f"masters {name} and {peer} belong to different restores of {_describe(own.origin)}: master {twice} "
                "was restored again after it had run, and has lost its votes and log"
            )
    elif not (_is_unrelated(name, own, peer, other) or _is_unrelated(peer, other, name, own)):
        return ""
    return (
        f"masters {name} and {peer} hold different states: {name} began with {_describe(own.origin)}, and {peer} "
        f"with {_describe(other.origin)}"
    )


def _restored_twice(name: str, one: Introduction, peer: str, other: Introduction) -> str:
    """Return the name of a master for which two masters with equal digests know different restored disks, or ""."""
    assert one.origin is not None
    assert other.origin is not None
    known = other.origin.disks
    if one.origin.disks.get(name) == one.disk and name not in known:  # it may have joined earlier, without a restore
        known = known | {name: _disks(peer, other).get(name, one.disk)}
    return next((master for master, disk in sorted(one.origin.disks.items()) if known.get(master, disk) != disk), "")


def _is_unrelated(name: str, plain: Introduction, peer: str, restored: Introduction) -> bool:
    """Return whether a master without an origin belongs to another cluster than a master with one.

    It may instead have been imported or have joined under an older release, so only the disk IDs can tell.
    """
    if plain.origin is not None or restored.origin is None:
        return False
    disks, others = _disks(name, plain), _disks(peer, restored)
    if set(disks.values()) & set(others.values()):
        return False
    if len(disks) > 1:
        return any(others.get(master, disk) != disk for master, disk in disks.items() if master != name)
    # It knows no other disk: it is empty, freshly imported, a copy, or from the release that had no disk IDs.
    is_fresh_import = plain.last_index == restored.origin.index and plain.term <= 1
    return bool(plain.masters) and plain.last_index > 1 and not is_fresh_import


def _disks(name: str, introduction: Introduction) -> dict[str, str]:
    return {master: disk for master, (_, disk) in introduction.masters.items() if disk} | {name: introduction.disk}


def exclusion_text(why: str, name: str, state_ms: int, other: Origin | None) -> str:
    """Return what a master reports when a `conflict` with a master of the origin `other` leaves it without a quorum."""
    if not state_ms:
        return f"{why}. Master {name} cannot join until the other masters hold the same state; {RECOVER}"
    is_newer = other is not None and state_ms > other.time_ms
    newer = ", which may be newer than the restored one" if is_newer else ""
    return (
        f"{why}. Master {name} serves nothing. It holds a state of {_time_text(state_ms)}{newer}. Keep its data_dir, "
        f"and {RECOVER}"
    )


def _describe(origin: Origin | None) -> str:
    if origin is None:
        return "a state that has no record of a restore or import"
    return f"{origin.source or 'an import'} (state of {_time_text(origin.time_ms)}, digest {origin.digest[:8]})"


def _time_text(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms):%Y-%m-%d %H:%M:%S} UTC"
