"""Identify a backup among the newer copies that release 0.4 recorded, which have only a description."""

from dfs.net.messages import BackupFile, NewerCopy


def describes(copy: NewerCopy, backup: BackupFile) -> bool:
    """Whether release 0.4 recorded `copy` for `backup`. The text is a stored format, and must not be reworded."""
    return copy.description.startswith(f"backup {backup.id}")
