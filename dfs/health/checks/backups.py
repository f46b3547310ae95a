"""The check of the metadata backups."""

from collections.abc import Iterator

from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.messages import BackupStatus
from dfs.rules.formatting import duration_text, size_text

_RISK = "if all masters lose their disks, only the files in the newest metadata backup can be recovered"


def backup_text(status: BackupStatus) -> str:
    """Return the age, size and location of the newest backup, or why there is none."""
    if status.state == "off":
        return "disabled (backup_interval = 0 s)"
    if status.newest is None:
        text = "none yet" if status.state != "empty" else "none; no file has been created"
        text += "; the first is taken within a minute" if status.state == "waiting" and not status.error else ""
    else:
        where = f" on {', '.join(status.servers)}" if status.servers else ""
        text = f"taken {duration_text(status.age_s)} ago, {size_text(status.newest.size)}{where}"
    if status.state == "overdue":
        text = f"overdue: {text}"
    if _lacks_copies(status):
        text += f"; {len(status.servers)} of {status.copies_wanted} copies are available"
    if len(status.kept) > 1:
        text += f"; {len(status.kept)} backups kept"
        if restorable := sum(it.is_restorable for it in status.kept):
            text += f", {restorable} fully restorable"
        if unknown := sum(it.chunks == "unknown" for it in status.kept):
            text += f", {unknown} to check with `dfs admin backup --verify --all`"
    if status.pinned_size:
        text += f"; {size_text(status.pinned_size)} of garbage is pinned by the backup or an export"
    return f"{text}; the last attempt failed: {status.error}" if status.error else text


def check_backups(seen: Observation) -> Iterator[Finding]:
    if seen.cluster is not None:
        yield from diagnose_backup(seen.cluster.backup)


def diagnose_backup(status: BackupStatus) -> Iterator[Finding]:
    text = backup_text(status)
    if status.state == "off":
        todo = "set backup_interval, or run `dfs admin export` regularly"
        yield problem(Code.BACKUP_DISABLED, "metadata", text, _RISK, todo)
    elif status.state == "overdue" or status.error or _lacks_copies(status):
        todo = "start stopped chunk servers and free space on full disks; `dfs admin backup` retries now"
        yield problem(Code.BACKUP_FAILING, "metadata", text, _RISK, todo)
    elif status.state:  # an access key is not told the state
        yield ok("backup", "metadata", text)


def _lacks_copies(status: BackupStatus) -> bool:
    return status.newest is not None and len(status.servers) < status.copies_wanted
