"""The directory that the node plugin and the mount service share on a node.

    mounts.sock                 the socket of the mount service
    serving.lock, present.lock  see dfs.csi.mount_service
    volumes/NAME/staging.json   exists while the volume is staged; NAME is a hash of the staging path
    volumes/NAME/key            the access key of a static volume
    volumes/NAME/dfs/unsent/    the saved changes of its mounts (dfs.mount.handover.saved)

The mount service writes those files, and the node plugin these:

    volumes/NAME/persistent-volume  the name of the PersistentVolume that was published last
    volumes/NAME/posted-ID          see dfs.csi.events

A new mount service takes over from the previous release, so these names and fields only grow.
"""

import fcntl
import glob
import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from dfs.client import ClusterAccess
from dfs.mount.handover.saved import MOUNTED, OUTDATED, STATE, SavedState
from dfs.mount.hosted import key_access
from dfs.runtime.descriptor_limit import raise_descriptor_limit
from dfs.system.files import opened_fd

UNSENT: Final = "dfs/unsent"
DESCRIPTORS_WANTED: Final = 16384  # three for each volume; the daemons of the mounts inherit the limit


class Staging(msgspec.Struct, frozen=True):
    """How a volume is mounted on this node."""

    volume_id: str
    mount_point: str
    directory: str  # in the cluster
    options: str
    has_own_key: bool


def name_for(staging_path: Path | str) -> str:
    return hashlib.sha256(os.fsencode(staging_path)).hexdigest()[:16]


def try_lock(fd: int) -> bool:
    """Take an exclusive lock that ends with this process, whatever its children do."""
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class NodeState:
    directory: Path
    driver_key_file: Path

    @property
    def socket(self) -> Path:
        return self.directory / "mounts.sock"

    @property
    def serving_lock(self) -> Path:
        return self.directory / "serving.lock"

    @property
    def present_lock(self) -> Path:
        return self.directory / "present.lock"

    def prepare(self) -> None:
        """Make the directory private, and raise the limit on open files."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self.directory.chmod(0o700)
        raise_descriptor_limit(DESCRIPTORS_WANTED)

    def has_mount_service(self) -> bool:
        """Return whether a mount service other than a standby is running. That service must not call this."""
        with opened_fd(self.present_lock, os.O_RDWR | os.O_CREAT) as fd:
            return not try_lock(fd)

    def names(self) -> list[str]:
        return _glob("*", self.directory / "volumes")

    def home(self, name: str) -> Path:
        """Return the directory of a volume, which is the `XDG_STATE_HOME` of its mounts."""
        return self.directory / "volumes" / name

    def staging_file(self, name: str) -> Path:
        return self.home(name) / "staging.json"

    def staging(self, name: str) -> Staging | None:
        try:
            return msgspec.json.decode(self.staging_file(name).read_bytes(), type=Staging)
        except FileNotFoundError:
            return None

    def key_file(self, name: str, staging: Staging) -> Path:
        return self.home(name) / "key" if staging.has_own_key else self.driver_key_file

    def access(self, staging: Staging) -> ClusterAccess:
        return key_access(self.key_file(name_for(staging.mount_point), staging))

    def persistent_volume_file(self, name: str) -> Path:
        return self.home(name) / "persistent-volume"

    def persistent_volume(self, name: str) -> str:
        """Return "" if no pod has used the volume."""
        try:
            return self.persistent_volume_file(name).read_text(encoding="utf-8")
        except FileNotFoundError:
            return ""

    def unsent_files(self, name: str = "*") -> list[Path]:
        """Return the saved states, their reports and the local copies, of one volume or of all."""
        return [file for file in self.files(name) if file.name not in (MOUNTED, OUTDATED)]

    def saved_states(self, name: str) -> Iterator[SavedState]:
        """Yield the directories of a volume's running mount and of its saved changes, each open meanwhile."""
        for directory in {file.parent for file in self.files(name) if file.name in (MOUNTED, STATE)}:
            with suppress(FileNotFoundError), SavedState(directory) as saved:  # a sender has just finished
                yield saved

    def files(self, name: str) -> list[Path]:
        """Return all files in the saved directories of a volume."""
        return [self.directory / path for path in _glob(f"volumes/{name}/{UNSENT}/*/*", self.directory)]


def _glob(pattern: str, directory: Path) -> list[str]:
    """`Path.glob` fails if another process removes a directory during the search; this does not."""
    return glob.glob(pattern, root_dir=directory)  # noqa: PTH207
