"""The files that one state of the masters must have. It knows no extents, and shares no code with the state machine."""

from dataclasses import dataclass, field

from dfs.net import messages as m
from dfs.rules.ids import ChunkHandle
from tests.support.sim.cluster.contents import Content, cut, joined, size_of, zeros
from tests.support.sim.cluster.version_model import VersionModel


def snapshot_path(directory: str, name: str) -> str:
    return f"{directory.rstrip('/')}/.snapshot/{name}"


def trash_path(trash_id: int) -> str:
    return f"trash entry {trash_id}"


@dataclass
class FileModel:
    contents: dict[str, Content] = field(default_factory=dict)  # by path, without the records in open tails
    open_tails: dict[ChunkHandle, str] = field(default_factory=dict)  # with the paths of their files
    sealed_tails: dict[ChunkHandle, int] = field(default_factory=dict)  # with their lengths
    versions: VersionModel = field(default_factory=VersionModel)

    def copy(self) -> FileModel:
        return FileModel(dict(self.contents), dict(self.open_tails), dict(self.sealed_tails), self.versions.copy())

    def write(self, path: str, offset: int, content: Content) -> None:
        old = self.contents[path]
        before, after = cut(joined(old, zeros(offset)), 0, offset), cut(old, offset + size_of(content), size_of(old))
        self.contents[path] = joined(before, content, after)

    def apply(self, request: m.Mutation, reply: m.Message) -> None:
        """Apply a successful request that writes no data."""
        match request:
            case m.Touch():
                self.contents.setdefault(request.path, ())
            case m.Truncate():
                padded = joined(self.contents[request.path], zeros(request.size))
                self.contents[request.path] = cut(padded, 0, request.size)
            case m.Delete() if not reply.trash_id:
                self._take(request.path)
            case m.Delete():
                self._add(trash_path(reply.trash_id), self._take(request.path))
            case m.Undelete():
                self._add(request.path, self._take(trash_path(request.trash_id)))
            case m.Rename():
                self._add(request.target, self._take(request.source))
            case m.Copy():
                self._add(request.target, self._below(request.source))
            case m.CreateSnapshot():
                self._add(snapshot_path(request.path, request.name), self._below(request.path))
            case m.RemoveSnapshot():
                self._take(snapshot_path(request.path, request.name))
            case m.RestoreSnapshot():
                self._take(target := f"{request.path}/{request.inner}")
                self._add(target, self._below(f"{snapshot_path(request.path, request.name)}/{request.inner}"))

    def _below(self, root: str) -> dict[str, Content]:
        """Return the files at and below a path by the rest of their paths, without the snapshots below it."""
        root = root.rstrip("/")
        found = {path.removeprefix(root): it for path, it in self.contents.items() if f"{path}/".startswith(f"{root}/")}
        return {rest: it for rest, it in found.items() if "/.snapshot/" not in rest}

    def _take(self, root: str) -> dict[str, Content]:
        return {rest: self.contents.pop(root.rstrip("/") + rest) for rest in self._below(root)}

    def _add(self, root: str, files: dict[str, Content]) -> None:
        self.contents.update({root.rstrip("/") + rest: it for rest, it in files.items()})
