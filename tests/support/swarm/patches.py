"""Shrink thresholds, delay replies, move clocks and fast-forward leases in every process of a swarm run.

The patches are applied by a `sitecustomize` module on `PYTHONPATH`. Unlike a wrapper command, that also reaches the
processes which dfs starts itself, such as a mount's daemon after a restart. Definitions are found by name, so they may
move between modules; a name that no longer exists is an error.
"""

import os
import random
import re
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import cache, partial, wraps
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

from tests.support.swarm import probes, server_faults

CLIENTS = "dfs.client dfs.mount"
# The small values of each constant, by its packages and name.
THRESHOLDS: dict[tuple[str, str], tuple[float, ...]] = {
    ("dfs.net", "LIST_LIMIT_MAX"): (20, 70),
    ("dfs.net", "LOCATE_EXTENTS_MAX"): (1, 3),
    ("dfs.net", "LOCATE_FILE_EXTENTS_MAX"): (1,),
    ("dfs.net", "LOCATE_FILES_MAX"): (3,),
    ("dfs.net", "OBJECTS_PAGE_MAX"): (20, 70),
    ("dfs.net", "OPEN_INODES_MAX"): (2,),
    ("dfs.net", "PACKED_FILES_MAX"): (2,),
    ("dfs.net", "GROUP_RECORDS_MAX"): (2,),
    ("dfs.net", "REPORT_PAGE_MAX"): (5,),
    ("dfs.rules.small_data", "STORE_SIZE_MAX"): (64 * 1024,),
    ("dfs.rules.small_data", "INLINE_SIZE_MAX"): (64,),
    ("dfs.master", "REPLY_SIZE_MAX"): (1000,),
    ("dfs.master", "PATHS_MAX"): (2, 20),  # a busier feed reports a gap
    ("dfs.master", "VISITED_MAX"): (20,),
    ("dfs.master.state", "STEP_MAX"): (3, 40),  # of every task that runs in steps
    ("dfs.master.state", "RELEASE_STEP_MAX"): (3,),
    ("dfs.master.state", "IMMEDIATE_COPY_MAX"): (2,),
    ("dfs.master.state", "BLOCK_MAX"): (4,),
    ("dfs.master.files.retained_extents", "REVISIONS_MAX"): (4,),
    ("dfs.master.files.version_expiry", "STEP_MAX"): (7,),
    ("dfs.net", "SETTLE_US"): (500_000,),
    (CLIENTS, "CACHED_MAX"): (4, 50),
    (CLIENTS, "CHANGED_MAX"): (4,),
    (CLIENTS, "ABSENT_MAX"): (2,),
    (CLIENTS, "LISTED_MAX"): (10,),
    ("dfs.rules.small_data", "MOUNT_PACKED_SIZE_MAX"): (2000,),
    (CLIENTS, "GAP_SIZE_MAX"): (4096,),
    (CLIENTS, "DENSE_COUNT_MIN"): (2,),
    (CLIENTS, "COMMIT_AFTER_S"): (0.05, 0.5),  # the background commit of a mount
    (CLIENTS, "EXTENTS_MIN"): (2,),  # a mount treats the file as a log
    (CLIENTS, "UNLOCKS_MIN"): (1,),  # a mount asks for a delegation
    (CLIENTS, "WINDOW_MIN"): (2,),
    (CLIENTS, "RUN_SIZE"): (4096,),
    (CLIENTS, "WASTE_MAX"): (8192,),
    (CLIENTS, "CHECK_FIRST_SIZE"): (1000,),
    (CLIENTS, "RANGE_SIZE_MAX"): (4096,),
    ("dfs.mount", "ACQUIRE_AFTER_CHANGES"): (0, 1),
    ("dfs.mount", "REFUSED_PAUSE_S"): (0.0, 0.05),
    ("dfs.mount", "WRITE_BACK_AFTER_S"): (0.002, 0.5, 0.5),  # the long one leaves the changes to a recall
    ("dfs.mount", "RETURN_AFTER_S"): (0.05, 3.0),
    ("dfs.mount", "QUEUED_CHANGES_MAX"): (2, 8),
    ("dfs.mount", "VIEW_ENTRIES_MAX"): (4, 20),
    ("dfs.mount", "MISSES_PER_PAGE"): (1,),
    ("dfs.http", "PATIENCE_S"): (0.0005,),  # the event loop takes a download over at any byte
    ("dfs.net", "WRITE_BACK_CHANGES_MAX"): (2, 8),
    ("dfs.net", "DELEGATED_DIRECTORIES_MAX"): (1, 2),
    ("dfs.master", "CONTESTED_S"): (0.1, 0.3),
    ("dfs.master.state", "NUMBERS_MIN"): (2, 8),
    ("dfs.master.state", "ALLOWED_NAMES_MAX"): (1, 5),
    ("dfs.master.state", "ALLOWED_SIZE_MAX"): (10_000, 100_000),
    ("dfs.net", "DIFF_PAIRS_MAX"): (1, 3),
    ("dfs.net", "PULLED_CHANGES_MAX"): (10, 50),
    ("dfs.master.state.queries.differences", "COMPARED_MAX"): (20, 70),
    ("dfs.master.state.queries.differences", "EXTENT_STEPS_MAX"): (2, 8),
    ("dfs.mirror", "WHOLE_SIZE_MAX"): (100,),
    ("dfs.mirror", "SLICE_SIZE_MAX"): (64 * 1024,),
    ("dfs.mirror", "EXTENTS_PER_CHANGE"): (2, 4),
    ("dfs.s3", "SMALL_SIZE"): (1000,),
    ("dfs.s3", "REOPEN_SIZE"): (1000,),
    ("dfs.http", "PIECE_SIZE"): (64 * 1024,),
    ("dfs.http", "PIECE_SIZE_MIN"): (1000,),
}
# Only with all of these does a mount defer many changes in a directory that other clients keep entering.
EAGER_WRITE_BACK = (
    "dfs.mount ACQUIRE_AFTER_CHANGES",
    "dfs.mount REFUSED_PAUSE_S",
    "dfs.mount WRITE_BACK_AFTER_S",
    "dfs.master CONTESTED_S",
)
RESERVE_AGE_S = 5.0  # for which a client uses the chunks that it has preallocated
DAY_S = 1.0  # for lifecycle rules
EXPIRY_PAUSE_S = 0.4  # between listing objects and deleting them
ALWAYS = {
    "dfs.master.files.version_expiry REST_FACTOR": 1,
    "dfs.client.write.pace STEP_S": 0.0,  # with the next one, commands transfer files as on a slow link
    "dfs.client.resume dfs.sync RESUMABLE_SIZE_MIN": 1000,
    "dfs.client.write AGE_MAX_S": RESERVE_AGE_S,
    "dfs.s3 PART_SIZE_MIN": 1,  # so that small objects can have several parts
    "dfs.mount CACHED_INODES_MIN": 1,
    "dfs.chunk.tails PUSH_SIZE_MIN": 1000,  # the chunks are too small for records of the real size
    "dfs.chunk.tails PIECE_SIZE_MIN": 500,
    "dfs.master.files.tails IDLE_S": 8.0,  # a deleted file keeps its space until its tail is sealed
    # On a starved machine, a slow handshake must not count as a failed server, nor a slow restart as a dead mount.
    "dfs.client dfs.chunk CONNECT_TIMEOUT_S": 10.0,
    "dfs.net RECALL_TIMEOUT_MS": 45_000,
}
SHORT_DAYS = (
    ("dfs.s3", "DAY_MS", "constant", round(DAY_S * 1000)),
    ("dfs.s3", "LIFECYCLE_INTERVAL_S", "constant", DAY_S / 4),
    ("dfs.s3", "expired_entries", "pause after", EXPIRY_PAUSE_S),
)
MOUNT_PROBES = (
    ("dfs.mount.write_back", "Queue", "observe queue", None),
    ("dfs.net", "Channel", "allow slow links", None),
    ("dfs.net", "Channel", "allow cuts", None),
)
LEASE_INTERVAL_S = 1.0  # between two steps of the masters' lease clock
FAST_FORWARD_MS = 7 * 24 * 3600 * 1000  # per step; the open files of a killed mount are retained long after its lease
CLOCKS_AHEAD = "clocks-ahead"  # while a run's directory has this file, all clocks are `CLOCK_JUMP_MS` ahead
BACKUPS_HELD = "backups-held"  # while a run's directory has this file, the leader takes no backup by itself
CLOCK_JUMP_MS = 60_000  # too little to expire sessions and uploads


def modules_defining(packages: str, name: str) -> list[str]:
    """Return the modules in `packages` that define a name; raise `LookupError` if there is none."""
    pattern = re.compile(rf"^((class|def) {name}\b|{name}( *:[^=\n]+)? = )", re.MULTILINE)
    prefixes = tuple(f"{package}." for package in packages.split())
    found = [
        module for module, text in _sources().items() if f"{module}.".startswith(prefixes) and pattern.search(text)
    ]
    if not found:
        raise LookupError(f"{name} is no longer defined in {packages}; update {__file__}")
    return found


@cache
def _sources() -> dict[str, str]:
    spec = find_spec("dfs")
    assert spec is not None
    package = Path(str(spec.origin)).parent
    return {
        ".".join(path.relative_to(package.parent).with_suffix("").parts): path.read_text(encoding="utf-8")
        for path in sorted(package.rglob("*.py"))
    }


def environment(
    directory: Path,
    thresholds: Mapping[str, float],
    delays: tuple[float, float],
    fast_forward: Path,
    *,
    has_clock_jump: bool = False,
    has_short_days: bool = False,
) -> dict[str, str]:
    """Write a `sitecustomize` module into `directory`, and return the environment in which Python runs it.

    A key of `thresholds` is "PACKAGE... NAME". `delays` has the share of late replies and their longest delay in
    seconds. Leases expire within seconds once the file `fast_forward` exists.
    """
    wanted = [(*key.rsplit(" ", 1), "constant", value) for key, value in (ALWAYS | dict(thresholds)).items()]
    wanted += [("dfs.master", "LocksTask", "lease interval", LEASE_INTERVAL_S)]
    wanted += [("dfs.master", "Leadership", "fast forward", str(fast_forward))]
    wanted += [("dfs.master.backup", "early_reason", "disable", None)]  # a restore must find the run's own backup
    wanted += [("dfs.chunk.tails", "is_on_this_machine", "disable", None)]  # so that records are pushed
    wanted += [("dfs.master.backup", "BackupCoordinator", "hold backups", str(directory / BACKUPS_HELD))]
    wanted += [("dfs.runtime.clock", "SystemClock", "jump", str(directory / CLOCKS_AHEAD))] if has_clock_jump else []
    wanted += [("dfs.net", "Channel", "delay", delays)] if delays[0] else []
    wanted += [("dfs.master.state.queries.version_listing", "version_page", "limit page", None)]
    wanted += SHORT_DAYS if has_short_days else []
    wanted += [*MOUNT_PROBES, ("dfs.master", "Recalls", "observe recalls", str(directory))]
    wanted += [("dfs.chunk", "measure_space", "allow full disks", str(directory))]
    wanted += server_fault_patches(directory)
    environ = {name: value for name, value in os.environ.items() if not name.startswith("DFS_")}
    environ.pop("PYTHONDONTWRITEBYTECODE", None)  # each process would compile dfs again
    environ["XDG_STATE_HOME"] = str(directory / "state")  # for the unsent changes of mounts
    return environ | {"PYTHONPATH": python_path(directory, wanted), "DFS_SETTINGS": str(directory / "metadata.json")}


def server_fault_patches(directory: Path) -> list[tuple[str, str, str, Any]]:
    disks = [("dfs.chunk.storage", name, "allow hanging disks", str(directory)) for name in ("FileStore", "Disk")]
    return [*disks, ("dfs.net.blocking", "Channel", "allow hidden servers", str(directory))]


def python_path(directory: Path, wanted: list[tuple[str, str, str, Any]]) -> str:
    """Return a `PYTHONPATH` that applies patches, each given as its packages, name, kind and argument."""
    patches = [(module, name, *rest) for packages, name, *rest in wanted for module in modules_defining(packages, name)]
    write_sitecustomize(directory, patches)
    return os.pathsep.join((str(directory), str(Path(__file__).parents[3])))


def write_sitecustomize(directory: Path, patches: list[tuple[str, str, str, Any]]) -> None:
    """Write the module that calls `install` in each process with `directory` on its `PYTHONPATH`."""
    (directory / "sitecustomize.py").write_text(f"from {__name__} import install\n\ninstall({patches!r})\n", "utf-8")


def install(patches: list[tuple[str, str, str, Any]]) -> None:
    """Patch each module right after it has been executed, before another module can import a name from it."""
    by_module: dict[str, list[Callable[[ModuleType], None]]] = defaultdict(list)
    for module, name, kind, argument in patches:
        by_module[module].append(partial(_PATCHES[kind], name=name, argument=argument))

    class Finder:
        @staticmethod
        def find_spec(name: str, path: Any, _target: object = None) -> Any:
            spec: Any = PathFinder.find_spec(name, path) if name in by_module else None
            if spec is not None:
                execute = spec.loader.exec_module

                def execute_and_patch(module: ModuleType) -> None:
                    execute(module)
                    for patch in by_module[name]:
                        patch(module)

                spec.loader.exec_module = execute_and_patch
            return spec

    sys.meta_path.insert(0, Finder)


def _set_constant(module: ModuleType, name: str, argument: float) -> None:
    setattr(module, name, argument)


def _disable(module: ModuleType, name: str, argument: None) -> None:
    setattr(module, name, lambda *_, **__: argument)


def _limit_page(module: ModuleType, name: str, argument: None) -> None:
    """The default limit of a request is bound before `OBJECTS_PAGE_MAX` shrinks."""
    from msgspec.structs import replace

    query, limit = getattr(module, name), module.m.OBJECTS_PAGE_MAX
    setattr(module, name, lambda parts, request: query(parts, replace(request, limit=min(request.limit, limit))))


def _pause_after(module: ModuleType, name: str, argument: float) -> None:
    """Let the results of a generator become outdated, if it has any."""
    generate = getattr(module, name)

    def generate_and_pause(*arguments: Any) -> list[Any]:
        if results := list(generate(*arguments)):
            time.sleep(argument)
        return results

    setattr(module, name, generate_and_pause)


def _set_interval(module: ModuleType, name: str, argument: float) -> None:
    task = getattr(module, name)
    task.interval_s = min(task.interval_s, argument)


def _fast_forward(module: ModuleType, name: str, argument: str) -> None:
    """Let the leader report that much more time has passed, so that a run need not wait a minute for its space."""
    from msgspec.structs import replace

    leadership = getattr(module, name)
    propose = leadership.propose_or_raise

    def propose_later(self: object, command: Any) -> Any:
        is_late = hasattr(command, "passed_ms") and Path(argument).exists()
        return propose(self, replace(command, passed_ms=FAST_FORWARD_MS) if is_late else command)

    leadership.propose_or_raise = propose_later


def _hold_backups(module: ModuleType, name: str, argument: str) -> None:
    """Start no automatic backup while a file exists. Otherwise start it without the usual pause after the last one."""
    getattr(module, name)._may_start = lambda *_: not Path(argument).exists()


def _jump(module: ModuleType, name: str, argument: str) -> None:
    clock, flag = getattr(module, name), Path(argument)
    wall_ms = clock.wall_ms
    clock.wall_ms = lambda self: wall_ms(self) + (CLOCK_JUMP_MS if flag.exists() else 0)


def _delay_replies(module: ModuleType, name: str, argument: tuple[float, float]) -> None:
    """Hold back some of the replies that a thread has received, so that they are outdated when it acts on them."""
    channel, (share, delay_max_s), rng = getattr(module, name), argument, random.SystemRandom()

    def delayed(receive: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(receive)
        def receive_late(*arguments: Any, **keywords: Any) -> Any:
            reply = receive(*arguments, **keywords)
            if rng.random() < share:
                time.sleep(rng.uniform(0, delay_max_s))
            return reply

        return receive_late

    channel.ask, channel.receive = delayed(channel.ask), delayed(channel.receive)


_PATCHES: dict[str, Callable[..., None]] = {
    "constant": _set_constant,
    "disable": _disable,
    "limit page": _limit_page,
    "pause after": _pause_after,
    "lease interval": _set_interval,
    "fast forward": _fast_forward,
    "hold backups": _hold_backups,
    "jump": _jump,
    "delay": _delay_replies,
    "observe queue": probes.observe_queue,
    "observe recalls": probes.observe_recalls,
    "allow cuts": probes.allow_cuts,
    "allow slow links": probes.allow_slow_links,
    "allow full disks": probes.allow_full_disks,
    "allow hanging disks": server_faults.allow_hanging_disks,
    "allow hidden servers": server_faults.allow_hidden_servers,
}
