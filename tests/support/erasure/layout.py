"""Find out from the leader's survey how files are stored."""

from dataclasses import dataclass

from dfs.client import DfsClient
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle


@dataclass(frozen=True)
class Group:
    """`servers` has the names of each member's servers, the home first."""

    code: Code
    members: tuple[ChunkHandle, ...]
    servers: tuple[tuple[str, ...], ...]

    @property
    def is_trimmed(self) -> bool:
        return all(len(names) == 1 for names in self.servers)


@dataclass(frozen=True)
class Layout:
    """The groups that the files of a tree use, and the share of their bytes that is in trimmed groups."""

    groups: list[Group]
    trimmed_share: float


def layout_of(client: DfsClient, path: str) -> Layout:
    groups: dict[tuple[ChunkHandle, ...], Group] = {}
    size = trimmed_size = 0
    for page in client.inspection.survey(path):
        for extent in (extent for file in page.files for extent in file.extents):
            size += extent.length
            if (found := page.chunks[extent.chunk].group) is not None:
                members = tuple(member.handle for member in found.members)
                servers = tuple(tuple(page.servers[index].name for index in it.replicas) for it in found.members)
                group = groups[members] = Group(Code.parse(found.code), members, servers)
                trimmed_size += extent.length * group.is_trimmed
    return Layout(list(groups.values()), trimmed_size / max(1, size))
