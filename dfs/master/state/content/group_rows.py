"""How erasure groups are stored in checkpoints and exports."""

from collections.abc import Iterator
from typing import Final

import msgspec

from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.table import UNCHANGED, Table, hex_list_field, require
from dfs.master.state.views import Group
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, ServerId


class GroupRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An erasure group; the fields of `Group`, and the home of each member."""

    code: str
    members: tuple[ChunkHandle, ...]
    homes: tuple[ServerId, ...]
    changed_ms: int
    released_ms: int
    expanding: tuple[int, ...]  # indexes of the members that are returning to replication


class GroupRows(msgspec.Struct, frozen=True, array_like=True, tag=200):
    rows: list[GroupRow]  # in the order of their creation; absent before LEVEL_ERASURE


def _rows(chunks: ChunkMap) -> Iterator[tuple[int, GroupRow]]:
    for group in chunks.groups:
        members = chunks.members(group)
        homes = tuple([member.home for member in members])
        expanding = tuple([index for index, member in enumerate(members) if member.is_expanding])
        row = GroupRow(str(group.code), group.members, homes, group.changed_ms, group.released_ms, expanding)
        yield 32 + 36 * len(members), row


def _restore(chunks: ChunkMap, row: GroupRow) -> None:
    code, handles = Code.parse(row.code), tuple(map(chunks.interned.handle, row.members))
    require(code.parity_count < len(set(handles)) == len(handles) <= code.width, "a group has invalid members")
    homes = list(filter(None, row.homes))
    require(len(set(homes)) == len(homes), "two members of a group have the same home")
    for handle, home in zip(handles, row.homes, strict=True):
        chunk = chunks.view(handle)
        is_valid = chunk is not None and not (chunk.group or chunk.is_inline) and (not home or home in chunk.servers)
        require(is_valid, "a member of a group is inline, in another group, or not on its home")
    chunks.form_group(Group(code, handles, row.changed_ms, row.released_ms), row.homes)
    for index in row.expanding:
        chunks.set_expanding(handles[index], is_expanding=True)


GROUPS: Final = Table[ChunkMap, GroupRow](
    piece=GroupRows,
    export_name="erasure_group",
    export_fields={"members": hex_list_field("chunks"), "homes": hex_list_field("homes")},
    rows=_rows,
    restore=_restore,
    check_invariants=ChunkMap.check_groups,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)
