"""Validates the fields of CSI requests, and derives IDs from names. No I/O."""

import hashlib
import re
from collections.abc import Collection, Iterable
from typing import Any, Final

from dfs import paths
from dfs.config import REPLICATION_MAX
from dfs.errors import ConfigError, InvalidArgument, NotFound
from dfs.mount.options import MountOptions, parse_options
from dfs.net.parts import SIZE_TOTAL_MAX

DATA: Final = "data"  # the directory that pods see; its parent has the snapshots
SECRET_KEY: Final = "key"  # noqa: S105 - the entry of a Kubernetes Secret that has a key file
CAPACITY_DEFAULT: Final = 1024**3
CAPACITY_MAX: Final = SIZE_TOTAL_MAX // REPLICATION_MAX  # bytes; the quota includes the replicas
BYTES_PER_INODE: Final = "bytesPerInode"  # a parameter of the StorageClass; 0 is no limit on files
BYTES_PER_INODE_DEFAULT: Final = 16384  # as in ext4
INODES_MIN: Final = 16  # as in ext4
STATIC_TEXT: Final = "a static volume cannot be expanded, cloned or snapshotted"
NAME_SIZE_MAX: Final = 128  # the specification's limit for a string
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")  # two of them make a snapshot ID
_ID: Final = re.compile(rf"{_NAME.pattern}|_[0-9a-f]{{40}}")
_CLAIM_KEYS: Final = ("csi.storage.k8s.io/pvc/namespace", "csi.storage.k8s.io/pvc/name")
_CLAIM_NAME: Final = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")  # includes all that Kubernetes allows for both
_ACCESS_MODES: Final = range(1, 8)
_KUBERNETES: Final = ("csi.storage.k8s.io/", "storage.kubernetes.io/")  # prefixes of keys that Kubernetes adds
_FIXED_OPTIONS: Final = ("is_shared", "is_hard", "is_patient", "is_remount", "config", "key_file", "log")
_FIXED_TEXT: Final = "a volume cannot have the options soft, wait, no_allow_other, remount, config=, key_file= or log="
_DEFAULT_OPTIONS: Final = MountOptions(is_shared=True, is_hard=True)


class OutOfRange(InvalidArgument):
    """The driver cannot provide the requested capacity."""


def require(request: Any, *fields: str) -> None:
    """Raise `InvalidArgument` if one of the fields is missing or empty."""
    present = {field.name for field, _ in request.ListFields()}
    if missing := [field for field in fields if field not in present]:
        raise InvalidArgument(f"the request lacks {' and '.join(missing)}")


def id_for(name: str) -> str:
    """Return the ID of a new volume, or the name in the cluster of a new snapshot. Kubernetes' names are unchanged."""
    if len(name.encode()) > NAME_SIZE_MAX:
        raise InvalidArgument(f"a name has at most {NAME_SIZE_MAX} bytes")
    return name if _NAME.fullmatch(name) else f"_{hashlib.sha256(name.encode()).hexdigest()[:40]}"


def volume_directory(root: str, volume_id: str) -> str:
    """Return the directory of a volume; raise `NotFound` if no volume can have this ID."""
    if not _ID.fullmatch(volume_id):
        raise NotFound(f"this driver has not created volume {volume_id[:NAME_SIZE_MAX]!r}; {STATIC_TEXT}")
    return paths.join(root, volume_id)


def key_name(root: str) -> str:
    """Return the name of the nodes' access key."""
    return f"csi{re.sub(r'[^A-Za-z0-9]', '-', root)}"[:64]


def split_snapshot_id(snapshot_id: str) -> tuple[str, str]:
    """Split `VOLUME@NAME`; raise `NotFound` if no snapshot can have this ID."""
    volume_id, _, name = snapshot_id.partition("@")
    if not (_ID.fullmatch(volume_id) and _ID.fullmatch(name)):
        raise NotFound(f"{snapshot_id[:NAME_SIZE_MAX]!r} is not the ID of a snapshot, which has the form VOLUME@NAME")
    return volume_id, name


def capacity_for(wanted: Any, used_size: int = 0) -> int:
    """Return the capacity for a `CapacityRange` and for content of `used_size` bytes."""
    required, limit = wanted.required_bytes, wanted.limit_bytes
    if required < 0 or limit < 0 or 0 < limit < required:
        raise InvalidArgument(f"invalid capacity range from {required} to {limit} bytes")
    capacity: int = required or min(max(CAPACITY_DEFAULT, used_size), limit or CAPACITY_MAX)
    if capacity > CAPACITY_MAX:
        raise OutOfRange(f"a volume has at most {CAPACITY_MAX} bytes")
    if capacity < used_size:
        raise OutOfRange(f"the source has {used_size} bytes, which is more than the capacity of {capacity}")
    return capacity


def is_in_range(capacity: int, wanted: Any) -> bool:
    return bool(wanted.required_bytes <= capacity <= (wanted.limit_bytes or capacity))


def settings(pairs: Iterable[Any], known: Collection[str] = ()) -> dict[str, str]:
    """Return parameters or volume attributes; raise `InvalidArgument` for one that is not `known`."""
    found = {pair.key: pair.value for pair in pairs if not pair.key.startswith(_KUBERNETES)}
    if unknown := sorted(found.keys() - known):
        accepted = ", ".join(known) or "none"
        raise InvalidArgument(f"unknown parameter {unknown[0][:NAME_SIZE_MAX]!r}; accepted here: {accepted}")
    return found


def bytes_per_inode(parameters: Iterable[Any]) -> int | None:
    """Validate the parameters of a StorageClass, and return its `bytesPerInode` if it has one."""
    text = settings(parameters, (BYTES_PER_INODE,)).get(BYTES_PER_INODE)
    if text is not None and not re.fullmatch("[0-9]{1,18}", text):
        raise InvalidArgument(f"{BYTES_PER_INODE} must be a number such as 16384, or 0 for no limit, not {text[:32]!r}")
    return None if text is None else int(text)


def claim_of(parameters: Iterable[Any]) -> str:
    """Return `NAMESPACE/NAME` of the claim, or "" unless the provisioner has passed both."""
    values = {pair.key: pair.value for pair in parameters}
    names = [values.get(key, "") for key in _CLAIM_KEYS]
    for name in filter(None, names):
        if not _CLAIM_NAME.fullmatch(name):
            raise InvalidArgument(f"{name[:NAME_SIZE_MAX]!r} is not a valid name for a claim or a namespace")
    return "/".join(names) if all(names) else ""


def option_text(capability: Any) -> str:
    """Validate a `VolumeCapability`, and return its mount options."""
    if not capability.HasField("mount"):
        raise InvalidArgument("a dfs volume is a file system; block volumes are not supported")
    if capability.access_mode.mode not in _ACCESS_MODES:
        raise InvalidArgument(f"unknown access mode {capability.access_mode.mode}")
    if capability.mount.fs_type not in ("", "dfs"):
        raise InvalidArgument(f"the file system type must be empty or dfs, not {capability.mount.fs_type[:32]!r}")
    text = ",".join(capability.mount.mount_flags)
    mount_options(text)
    return text


def mount_options(text: str) -> MountOptions:
    """Parse the mount options of a volume, which cannot name files of the node, or make the mount soft or private."""
    try:
        options = parse_options(f"hard,{text}", _DEFAULT_OPTIONS)
    except ConfigError as error:
        raise InvalidArgument(f"{error.message}; {_FIXED_TEXT}") from None
    if any(getattr(options, name) != getattr(_DEFAULT_OPTIONS, name) for name in _FIXED_OPTIONS):
        raise InvalidArgument(_FIXED_TEXT)
    return options
