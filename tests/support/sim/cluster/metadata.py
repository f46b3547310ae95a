"""Copies of the metadata, with what the oracle must remember about each of them."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property

from dfs.master.raft_state import MasterState
from dfs.master.state.parts import StateParts
from dfs.net.messages import BackupFile
from dfs.rules.ids import ChunkHandle, ServerId
from tests.support.sim.cluster.file_model import FileModel

LOST_BACKUP = "the lost state's backup"  # the name of a claim


@dataclass(frozen=True, eq=False)
class Image:
    """The state of the masters at one moment: a checkpoint, a backup, an export or a snapshot of their disks."""

    pieces: list[bytes] = field(default_factory=list)
    captured_s: float = 0.0
    written_s: float = 0.0  # when a client last added data
    tails: frozenset[ChunkHandle] = frozenset()  # all that were ever opened for a file
    files: FileModel = field(default_factory=FileModel)

    def load(self) -> MasterState:
        state = MasterState()
        if self.pieces:
            state.load(self.pieces)
        return state

    @cached_property
    def parts(self) -> StateParts:
        return self.load().parts


@dataclass(eq=False)
class Claim:
    """A copy of the metadata whose chunks dfs promises to keep, for as long as `holds`."""

    name: str
    image: Image
    since_s: float  # orders that were sent earlier cannot know of it
    holds: Callable[[float], bool] = lambda _ordered_s: True
    time_ms: int = 0  # by which an administrator gives up a newer copy; 0 for other copies
    backup: BackupFile | None = None  # the file, which must be kept too


class Lineage:
    """What has happened to a state since masters started with it."""

    def __init__(self, image: Image, installed_s: float) -> None:
        self.installed_s, self.written_s, self.tails = installed_s, image.written_s, set(image.tails)
        self.files = image.files.copy()
        self.claims: list[Claim] = []  # besides the state itself and its newest backup
        self.sealed_s: dict[ChunkHandle, float] = {}
        self.was_blocked = image.parts.is_blocked  # any command then continues a sweep or a snapshot restore
        self.due_ms: dict[tuple[str, str], int] = {}  # when a file version was last seen to be due for expiry
        self.registered_s: dict[ServerId, float] = dict.fromkeys(image.parts.servers, installed_s)

    def image(self, pieces: list[bytes], now_s: float) -> Image:
        return Image(pieces, now_s, self.written_s, frozenset(self.tails), self.files.copy())
