"""Checks of the masters' metadata: missing, rolled back, or older than the replicas on the chunk servers.

The metadata is missing when the chunk servers hold replicas that it does not know, or when some masters have an empty
data directory. This happens if the masters' disks are not mounted or their directories were replaced: the cluster looks
new and empty although all data is intact. Importing an older export has the same effect on the files written after it.

No hint advises deleting or replacing a data directory, because any of them may be the newest copy of the metadata.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from dfs.health.codes import Code
from dfs.health.findings import Finding, problem
from dfs.health.observation import Observation
from dfs.net.messages import LOST_TAILS_DIRECTORY, GetClusterStatusReply
from dfs.rules.formatting import count_text

RECOVER_HINT: Final = (
    "run `dfs admin recover`, which changes nothing: it lists the copies of the metadata and the commands to run (see"
    " `dfs help recovery`)"
)


def time_text(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def check_metadata(seen: Observation) -> Iterator[Finding]:
    if (cluster := seen.cluster) is None:
        return
    if (rollback := cluster.rollback) is not None:
        newer = f"chunk server {rollback.server} has seen a newer state, of {time_text(rollback.lost_ms)}"
        what = f"the masters went back in time: {newer}"
        why = "changes since then are missing; the cluster is read-only, and no replica is deleted"
        todo = (
            f"the cluster is read-only; keep every data directory, and {RECOVER_HINT}. Only if no newer copy"
            " exists, run `dfs admin accept-rollback`"
        )
        yield problem(Code.ROLLED_BACK, "masters", what, why, todo, summary=what)
    elif cluster.is_state_missing:
        yield _missing_state(seen, cluster)
    elif cluster.is_unconfirmed:
        what = "the masters have started, and accept no changes until the chunk servers have confirmed their state"
        why = "only the chunk servers can reveal that the masters went back in time, or started without their disks"
        todo = "start the chunk servers; if they are lost, run `dfs admin accept-rollback`"
        if not (seen.uses_key or cluster.space.file_count or cluster.space.directory_count):
            what += "; they have no files"
            todo = f"if files are expected, mount the masters' disks, or run `dfs admin recover`. Otherwise {todo}"
        yield problem(Code.STATE_UNCONFIRMED, "masters", what, why, todo, summary=what)
    elif cluster.stray_count or cluster.lost_tail_count:
        yield _stray_replicas(cluster)
    for copy in cluster.backup.newer_copies:
        what = (
            f"a copy of the metadata is newer than the restored state: {copy.description}, of {time_text(copy.time_ms)}"
        )
        what += "; it may recover the missing chunks" if cluster.space.missing else ""
        why = "its chunks are kept, so deleting older files frees no space, and a draining server may not finish"
        todo = (
            "to return to it, run `dfs admin recover` (see `dfs help recovery`); to give it up, run"
            " `dfs admin accept-rollback`"
        )
        yield problem(Code.NEWER_COPY_KEPT, "masters", what, why, todo, summary=f"metadata: {what}; {todo}")


def may_be_missing(cluster: GetClusterStatusReply) -> bool:
    """Return whether the masters may prove to lack their metadata once all servers have reported their replicas."""
    has_chunks = any(server.chunk_count for server in cluster.servers)
    return has_chunks and not cluster.space.chunk_count and not (cluster.is_imported or cluster.is_start_accepted)


def _missing_state(seen: Observation, cluster: GetClusterStatusReply) -> Finding:
    files, strays = count_text(cluster.space.file_count, "file"), count_text(cluster.stray_count, "replica")
    held = strays if cluster.stray_count else "a metadata backup" if cluster.backup.foreign else "history marks"
    known = f"the masters know {files}, but the chunk servers hold {held} from a different master state"
    what = f"{known}: the masters' disks are missing"
    why = "the masters started a new, empty cluster; the file data is on the chunk servers but has no metadata"
    sections = () if seen.config is None else seen.config.masters
    locations = ", ".join(f"{master.name} in {master.data_dir}" for master in sections)
    expected = f" (they expect their state here: {locations})" if locations else ""
    has_files = cluster.space.file_count > 0
    save = " Copy the new files with `dfs get -r`, because a recovery discards them." if has_files else ""
    todo = (
        f"do not store anything or erase any disk.{save} If the masters' disks are only unmounted, stop all masters,"
        f" mount their disks{expected}, and start them again; all files then reappear. Otherwise {RECOVER_HINT}. To go"
        " on without the old files, run `dfs admin accept-rollback`"
    )
    return problem(Code.STATE_MISSING, "masters", what, why, todo, summary=what)


def _stray_replicas(cluster: GetClusterStatusReply) -> Finding:
    kinds = [count_text(cluster.stray_count, "replica")] if cluster.stray_count else []
    if cluster.lost_tail_count:
        kinds.append(f"the records appended to {count_text(cluster.lost_tail_count, 'lost tail')}")
    replicas = " and ".join(kinds)
    what = f"keeping {replicas} from a different master state"
    if cluster.is_imported:
        what = f"keeping {replicas} from after an import, a restore or a rollback; no file refers to them"
    why = "files written after the imported export, or before a master's data_dir was replaced, have no metadata"
    todo = f"a newer copy of the metadata may refer to them; before storing anything else, {RECOVER_HINT}"
    if not cluster.backup.newer_copies:
        saves = f"saves the records in {LOST_TAILS_DIRECTORY} and deletes the rest"
        effect = saves if cluster.lost_tail_count else "frees their space"
        todo += f"; if there is none, `dfs admin delete-strays` {effect}"
    return problem(Code.STRAY_REPLICAS, "masters", what, why, todo, summary=f"strays: {what}: {todo}")


def check_empty_masters(seen: Observation) -> Iterator[Finding]:
    """Check whether masters without a state prevent an election. With a leader, they would fetch the state from it."""
    empty = [master.name for master in seen.masters if master.role == "joining" and not master.excluded]
    if not empty or len(empty) == len(seen.masters) or seen.leader is not None or seen.cluster is not None:
        return
    directories = {} if seen.config is None else {it.name: f" ({it.data_dir})" for it in seen.config.masters}
    what = f"{', '.join(name + directories.get(name, '') for name in empty)} found no state in data_dir"
    why = "too few masters have the metadata to elect a leader"
    todo = (
        "if a disk is not mounted, stop that master, mount the disk, and start it again. If the disks are lost, the"
        f" other masters may hold the only current metadata: keep their data directories, and {RECOVER_HINT}"
    )
    yield problem(Code.MASTERS_EMPTY, "masters", what, why, todo, summary=what)
