"""What another client does to the files of a mount, and what it finds."""

from dfs.client import DfsClient


def replace(other: DfsClient, path: str, data: bytes = b"new") -> None:
    other.put(data, "/replacement")
    other.rename("/replacement", path, overwrite=True)


def entries(other: DfsClient, path: str) -> list[str]:
    return [entry.path for entry in other.list(path)]
