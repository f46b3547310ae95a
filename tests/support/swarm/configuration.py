"""Draw the configuration of a swarm run from its seed.

Each dimension has its own random generator, so a new feature or threshold leaves the rest of a seed unchanged.
"""

import random
from collections.abc import Iterable, Iterator

import msgspec

from tests.support.swarm.patches import EAGER_WRITE_BACK, THRESHOLDS
from tests.support.swarm.protocols import COPY, PROTOCOLS

ROOT = "/swarm"  # the directory of the keys, the mounts and the buckets
SHARED = "shared"  # has the logs and the counter
CROWD = "crowd"  # a long directory that all actors change and list
HELD = "held"  # has a directory for each holder (holders.py)
BURSTS = "bursts"  # has a directory for each burst of changes
LOGS = (f"{SHARED}/log0", f"{SHARED}/log1")
COUNTER = f"{SHARED}/counter"
EXPIRING, TAGGED = "tmp-", "tagged-"  # the prefixes of the keys in a home that expire: always, or with a tag
ACTORS = 4
GROUP = 4321  # with the feature "acls", the group that the entries of a home directory inherit
TIMEOUT_S = 60.0  # of every client; far longer than any fault
DURATION_S = 8.0
AMPLE_QUOTA_SIZE = 1 << 30  # bytes that no run can reach

MOUNTS = ("mount1", "mount2")
INTERFACES = {"library": 0.7, "cli": 0.5, "s3": 0.5, "web": 0.4, "mount1": 0.8, "mount2": 0.7}  # probabilities
FEATURES = (
    "quotas",
    "trash",
    "snapshots",
    "hard links",
    "appends",
    "locks",
    "acls",
    "compaction",
    "descriptors",
    "mirror",
    "erasure",
    "watch",
)
S3_FEATURES = ("public reads", "expiry", "chosen credentials")
VERSIONING = "versioning"  # this feature is rarer, because it excludes write-back
MOUNT_OPTIONS = {
    "close=async": 0.5,
    "nocto": 0.3,
    "hard": 0.4,
    "memory=1MiB": 0.3,
    "locks=local": 0.1,
    "ro": 0.05,
    "noexec": 0.1,
    "cached_inodes=100": 0.25,
}
GROUP_MOUNT_OPTIONS = {"close=async": 0.5, "memory=1MiB": 0.8, "hard": 0.4}
NODE_FAULTS = tuple(
    f"{action}-{target}" for action in ("kill", "pause", "restart") for target in ("leader", "follower", "server")
)
MOUNT_FAULTS = ("kill-mount", "pause-mount", "restart-mount", "cut-mount")
SERVER_FAULTS = ("hang-disk", "hide-server")  # see server_faults.py
SILENCES = ("pause", "cut", "kill")  # of a mount, beyond the recall timeout; it does not return from an "abort"
CONFLICTS = ("put", "delete", "chmod")  # what another client does meanwhile to a file with unsent changes
HARMLESS = ("read", "unrelated")
ROUND_FAULTS = ("none", "slow link", "full cluster", "stall", "umount", "lazy umount")
COPIES = ("backup", "export", "disk-snapshot")
LOSSES = ("restore", "import-export", "roll-back")  # each returns the masters to the copy
RECOVERIES = (*zip(COPIES, LOSSES, strict=True), ("export", "import-export", "import-export"))
MEMBERSHIP = ("add-master", "remove-master")
ROTATION = ("add-secret", "use-secret", "drop-secret")
EVENTS = (*COPIES, *LOSSES, *MEMBERSHIP, *ROTATION, "delete-strays", "drain-disk", "reset-time", "regrant")
ALL_RIGHTS = ("read", "list", "append", "write")


class Credential(msgspec.Struct, frozen=True):
    """The cluster secret, or an access key with some rights."""

    is_key: bool = False
    rights: tuple[str, ...] = ALL_RIGHTS

    def __str__(self) -> str:
        return f"a key with {','.join(self.rights)}" if self.is_key else "the secret"


class MountSetup(msgspec.Struct, frozen=True):
    options: tuple[str, ...] = ()
    credential: Credential = Credential()

    @property
    def is_volume(self) -> bool:
        """Whether the CSI driver serves it."""
        return self.credential.is_key and "hard" in self.options


class VersioningSetup(msgspec.Struct, frozen=True):
    is_per_bucket: bool  # each directory in `ROOT` is versioned, instead of `ROOT` itself
    keep_s: int
    has_locks: bool
    has_default_retention: bool


class GroupSetup(msgspec.Struct, frozen=True):
    """The Unix users of group.py."""

    mount_options: tuple[str, ...] = ()
    revokes_key: bool = False  # that of the user whose quota is full


class Round(msgspec.Struct, frozen=True):
    """A protocol that runs on two mounts with these values of `close`, and a fault of the first."""

    protocol: str
    fault: str
    modes: tuple[str, str]

    def __str__(self) -> str:
        return f"{self.protocol} on {' and '.join(self.modes)} with {self.fault}"


class Configuration(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a seed decides before the run starts."""

    seed: int = 0
    interfaces: tuple[str, ...] = ("library",)
    mounts: dict[str, MountSetup] = {}
    actors: tuple[Credential, ...] = ()  # for the library, the command line, S3 and the dashboard
    features: tuple[str, ...] = ()
    thresholds: dict[str, int | float] = {}
    delays: tuple[float, float] = (0.0, 0.0)  # the share of late replies, and their longest delay in seconds
    faults: tuple[str, ...] = ()
    revocations: tuple[tuple[str, str], ...] = ()  # first: a silence, and what another client does meanwhile
    rounds: tuple[Round, ...] = ()  # next
    events: tuple[str, ...] = ()  # in order, after the faults
    masters: int = 1
    chunk_size: int = 128 * 1024
    settings: dict[str, str] = {}
    quota_size: int = 0  # of `ROOT`
    uses_flock: bool = False  # for the counter; `flock` and `fcntl` locks do not exclude each other
    crowd_size: int = 0  # entries of `CROWD` that exist throughout
    versioning: VersioningSetup | None = None
    group: GroupSetup | None = None  # during the faults

    @property
    def has_tight_quota(self) -> bool:
        return 0 < self.quota_size < AMPLE_QUOTA_SIZE

    @property
    def chunk_servers(self) -> int:
        """With erasure coding, the smallest code that suits the files has a spare server."""
        return int(self.settings["replication"]) + 2 if "erasure" in self.features else 3

    @property
    def loss_count(self) -> int:
        return sum(event in LOSSES for event in self.events)

    @property
    def keeps_strays(self) -> bool:
        return self.loss_count > 0 and "delete-strays" not in self.events

    def lines(self) -> Iterator[str]:
        yield f"interfaces: {', '.join(self.interfaces)}"
        for name, mount in self.mounts.items():
            yield f"{name}: {','.join(mount.options) or 'defaults'}; {mount.credential}{'; CSI' * mount.is_volume}"
        yield f"actors: {'; '.join(map(str, self.actors))}"
        yield f"features: {', '.join(self.features) or 'none'}; quota {self.quota_size}; crowd {self.crowd_size}"
        yield f"versioning: {self.versioning or 'none'}"
        yield f"group: {self.group or 'none'}"
        yield "thresholds: " + ", ".join(f"{key.split()[-1]}={value}" for key, value in self.thresholds.items())
        yield f"faults: {', '.join(self.faults) or 'none'}"
        yield f"revocations: {', '.join(map(' and '.join, self.revocations)) or 'none'}"
        yield f"rounds: {'; '.join(map(str, self.rounds)) or 'none'}"
        yield f"events: {', '.join(self.events) or 'none'}"
        yield f"delays: {self.delays[0]:.0%} of replies up to {self.delays[1]} s late"
        settings = {"masters": self.masters, "chunk_size": self.chunk_size} | self.settings
        yield "cluster: " + ", ".join(f"{key} = {value}" for key, value in settings.items())


def home_of(actor: int) -> str:
    """Return the directory that only this actor changes. It is also a bucket."""
    return f"home{actor}"


def resident(number: int) -> str:
    """Return a permanent entry of `CROWD`. The name is long, so that a listing needs several system calls."""
    return f"{CROWD}/{number:03}-resident".ljust(240, "x")


def draw(seed: int, *, can_mount: bool, forces_versioning: bool = False) -> Configuration:
    """Return the configuration of a seed. Without `can_mount`, it has no mounts and is otherwise the same."""

    def rng(subject: str) -> random.Random:
        return random.Random(f"swarm {seed} {subject}")

    def subset(names: Iterable[str], share: float) -> tuple[str, ...]:
        return tuple(name for name in names if rng(name).random() < share)

    interfaces = [name for name, share in INTERFACES.items() if rng(name).random() < share]
    interfaces = [name for name in interfaces if can_mount or name not in MOUNTS] or ["library"]
    key_share = rng("keys").choice((0, 0, 0.5, 1))
    mounts = {
        name: MountSetup(
            tuple(option for option, share in MOUNT_OPTIONS.items() if rng(f"{name} {option}").random() < share),
            _credential(rng(f"{name} key"), key_share, always=("read", "list")),
        )
        for name in MOUNTS
        if name in interfaces
    }
    events = _events(rng("events"))
    possible = [*FEATURES, *(S3_FEATURES if "s3" in interfaces else ())]
    possible = [name for name in possible if name != "expiry" or "reset-time" not in events]  # which changes all ages
    features = subset(possible, rng("features").choice((0.3, 0.6, 0.9)))
    features += (VERSIONING,) if forces_versioning or rng("versions").random() < 0.2 else ()
    shrunk = subset(map(" ".join, THRESHOLDS), rng("thresholds").choice((0, 0.2, 0.5, 1)))
    shrunk += EAGER_WRITE_BACK if rng("eager write-back").random() < 0.7 else ()
    masters = rng("masters").choice((1, 3))
    faults = subset((*NODE_FAULTS, *(MOUNT_FAULTS if mounts else ())), rng("faults").choice((0, 0.2, 0.5)))
    faults += subset(SERVER_FAULTS, 0.5)
    settings = {
        "replication": rng("replication").choice(("2", "3")),
        "encrypt": rng("encrypt").choice(("no", "no", "yes")),
        "local_reads": rng("local reads").choice(("no", "yes")),
        "compaction": "yes" if "compaction" in features else "no",
    }
    has_loss = bool(set(events) & set(LOSSES))
    has_backups = "backup" in events if has_loss else rng("backups").random() < 0.3  # none may be newer than the copy
    settings |= {"backup_interval": "1 h"} if has_backups or "erasure" in features else {}
    settings |= {"token_lifetime": "8 s"} if "drop-secret" in events else {}  # which waits for that long
    quota_size = rng("quota").choice((1 << 20, 3 << 20, AMPLE_QUOTA_SIZE))
    if has_loss:  # the copy needs a moment at which everything is committed
        quota_size = AMPLE_QUOTA_SIZE
    return Configuration(
        seed=seed,
        interfaces=tuple(interfaces),
        mounts=mounts,
        actors=tuple(_credential(rng(f"actor {number}"), key_share) for number in range(ACTORS)),
        features=features,
        thresholds={key: rng(f"{key} value").choice(THRESHOLDS[tuple(key.rsplit(" ", 1))]) for key in shrunk},
        delays=rng("delays").choice(((0.0, 0.0), (0.0, 0.0), (0.3, 0.01), (0.1, 0.1), (0.05, 0.4))),
        faults=tuple(fault for fault in faults if masters > 1 or not fault.endswith("follower")),
        revocations=_revocations(rng("revocations")) if can_mount else (),
        rounds=_rounds(rng("rounds")) if can_mount else (),
        events=events,
        masters=masters,
        chunk_size=rng("chunk size").choice((128 * 1024, 128 * 1024, 1024 * 1024)),
        settings=settings,
        quota_size=quota_size if "quotas" in features else 0,
        uses_flock=not mounts or rng("flock").random() < 0.5,
        crowd_size=rng("crowd").choice((10, 300, 300)),
        versioning=_versioning(rng("versioning setup")) if VERSIONING in features else None,
        group=_group(rng("group")) if can_mount else None,
    )


def _group(rng: random.Random) -> GroupSetup:
    options = tuple(option for option, share in GROUP_MOUNT_OPTIONS.items() if rng.random() < share)
    return GroupSetup(options, revokes_key=rng.random() < 0.5)


def _versioning(rng: random.Random) -> VersioningSetup:
    has_locks = rng.random() < 0.7
    return VersioningSetup(rng.random() < 0.6, rng.choice((0, 0, 1)), has_locks, has_locks and rng.random() < 0.4)


def _revocations(rng: random.Random) -> tuple[tuple[str, str], ...]:
    if rng.random() < 0.5:
        return ()
    intrusions = [*rng.sample(CONFLICTS, 2), rng.choice(HARMLESS)]
    rng.shuffle(intrusions)
    return *zip(rng.sample(SILENCES, len(SILENCES)), intrusions, strict=True), ("abort", "put")


def _rounds(rng: random.Random) -> tuple[Round, ...]:
    def modes(fault: str) -> tuple[str, str]:
        first, second = (
            "async" if rng.random() < share else "sync" for share in (0.3 if fault == "none" else 0.8, 0.3)
        )
        return first, second

    faults = rng.sample((*ROUND_FAULTS, "none", "stall"), rng.choice((0, 2, 3)))
    return tuple(
        Round(rng.choice(PROTOCOLS if fault == "none" else (*PROTOCOLS, COPY, COPY)), fault, modes(fault))
        for fault in faults
    )


def _events(rng: random.Random) -> tuple[str, ...]:
    """Interleave some of the procedures. A rollback cannot undo a change of the masters, whose disks it needs."""
    recovery = rng.choice(RECOVERIES) if rng.random() < 0.5 else ()
    membership, rotation = (events if rng.random() < 0.3 else () for events in (MEMBERSHIP, ROTATION))
    drain, reset = ((event,) if rng.random() < 0.2 else () for event in ("drain-disk", "reset-time"))
    if recovery:  # a copy from before a reset of the time would be reported as a rollback
        recovery, reset = (*recovery, "delete-strays") if rng.random() < 0.6 else recovery, ()
    procedures = [membership + recovery] if "roll-back" in recovery else [recovery, membership]
    procedures += [rotation, drain, reset]
    turns = [iterator for events in procedures for iterator in [iter(events)] * len(events)]
    rng.shuffle(turns)
    regrant = ("regrant",) if len(turns) % 2 else ()
    return (*regrant, *map(next, turns))


def _credential(rng: random.Random, key_share: float, always: tuple[str, ...] = ()) -> Credential:
    if rng.random() >= key_share:
        return Credential()
    some = rng.sample(ALL_RIGHTS, rng.randint(1, 3))
    rights = {*rng.choice((ALL_RIGHTS, ALL_RIGHTS, ALL_RIGHTS, ("read", "list", "append"), some)), *always}
    return Credential(True, tuple(r for r in ALL_RIGHTS if r in rights or (r == "append" and "write" in rights)))
