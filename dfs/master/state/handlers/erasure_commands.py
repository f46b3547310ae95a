"""The commands for erasure policies and groups (docs/internals/erasure.md).

The leader plans from an earlier state, so each handler checks again that no chunk loses protection. The guard of
`TrimReplicas` is in dfs.master.state.queries.groups.
"""

from collections.abc import Collection, Mapping
from typing import Final

from dfs.errors import Conflict, InvalidArgument, LimitExceeded, NotADirectory, NotFound, ReadOnly
from dfs.master.state.cluster.erasure_policies import POLICIES_MAX, Policy
from dfs.master.state.commands import ExpandMembers, FormGroups, MoveHomes, NewGroup
from dfs.master.state.handlers.history_commands import count_change
from dfs.master.state.handlers.new_content import add_unreferenced, check_content
from dfs.master.state.levels import LEVEL_CODED_COPIES
from dfs.master.state.operations.declarations import leader_command, mutation
from dfs.master.state.operations.lookups import LITERAL, follow
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.groups import are_homes_safe, replicas_to_leave, why_code_is_refused
from dfs.master.state.tree.nodes import File
from dfs.master.state.views import Group
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent
from dfs.paths import shown
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle, id_text

AFTER_MAX_DAYS: Final = 3650


@mutation(
    m.SetErasure,
    paths={"path": follow()},
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def set_erasure(parts: StateParts, command: m.SetErasure) -> m.Done:
    code, policies = Code.parse(command.code), parts.erasure_policies
    if not 0 <= command.after_ms <= AFTER_MAX_DAYS * 86_400_000:
        raise InvalidArgument(f"the delay must be between 0 and {AFTER_MAX_DAYS} days, got {command.after_ms} ms")
    if (in_snapshot := parts.namespace.split_snapshot(command.path)) is not None:
        raise ReadOnly(f"{shown(command.path)} is in a snapshot; set the policy on {shown(in_snapshot[0])}")
    if isinstance(parts.namespace.find(command.path), File):
        raise NotADirectory(f"{shown(command.path)} is a file; erasure policies are for directories")
    if command.path not in policies and len(policies) >= POLICIES_MAX:
        raise LimitExceeded(f"a cluster has at most {POLICIES_MAX} erasure policies; set one on a parent directory")
    if reason := why_code_is_refused(parts, code):
        raise Conflict(reason)
    policies[command.path] = Policy(code, command.after_ms)
    return m.Done()


@mutation(
    m.UnsetErasure,
    paths={"path": LITERAL},  # anything may have taken the place of the directory
    rights=NODE_ONLY,
    seals=False,
    changes={},
    shares=(),
    new_chunks=None,
    versions={},
    is_user_change=True,
)
def unset_erasure(parts: StateParts, command: m.UnsetErasure) -> m.Done:
    if parts.erasure_policies.pop(command.path, None) is None:
        nearest = parts.erasure_policies.nearest(command.path)
        hint = "see `dfs erasure ls`" if nearest is None else f"it inherits that of {shown(nearest)}"
        raise NotFound(f"{shown(command.path)} has no erasure policy of its own; {hint}")
    return m.Done()


@leader_command(FormGroups, changes={}, shares=(), new_chunks="chunks", versions={}, is_user_change=False)
def form_groups(parts: StateParts, command: FormGroups) -> m.Done:
    replaced = list(filter(None, map(parts.chunks.groups.get, dict.fromkeys(command.replaced))))
    groups = [Group(Code.parse(new.code), new.members, parts.clock_ms) for new in command.groups]
    members = {handle for group in groups for handle in group.members}
    added = {chunk.handle: chunk for chunk in command.chunks}
    check_content(parts, command.chunks, [NewExtent(index, 0, it.length) for index, it in enumerate(command.chunks)])
    if len(members) != sum([len(group.members) for group in groups]):
        raise InvalidArgument("a chunk can be a member of only one erasure group")
    copies = {handle for group in groups for handle in group.data if handle in added}
    if added.keys() != {handle for group in groups for handle in group.parity} | copies or (
        copies and parts.level < LEVEL_CODED_COPIES
    ):
        raise InvalidArgument("the new chunks must be the parity of the new erasure groups")
    for group, new in zip(groups, command.groups, strict=True):
        _check_placement(parts, group, new, added)
        _check_data(parts, group, new, command.replaced, added)
        if not copies.isdisjoint(group.data):  # the group is dropped unless a file begins to use them
            group.released_ms = parts.clock_ms
    for group in replaced:
        _check_departures(parts, group, members)
    for group in replaced:
        parts.chunks.dissolve_group(group, parts.clock_ms)
    add_unreferenced(parts, command.chunks)
    for group, new in zip(groups, command.groups, strict=True):
        parts.chunks.form_group(group, new.homes)
    if groups:
        count_change(parts, is_rewrite=True)
    return m.Done()


def _check_placement(parts: StateParts, group: Group, new: NewGroup, added: Mapping[ChunkHandle, NewChunk]) -> None:
    if not group.code.parity_count < len(new.members) == len(new.homes) <= group.code.width:
        raise InvalidArgument(f"a {group.code} group cannot have {len(new.members)} members and {len(new.homes)} homes")
    parity_homes = new.homes[len(group.data) :]
    if [added[handle].servers for handle in group.parity] != [(home,) for home in parity_homes]:
        raise InvalidArgument("each parity chunk must be stored on its home")
    if new.verifier not in parts.servers or new.verifier in parity_homes:
        raise Conflict("the parity must be verified by a server that did not compute it")
    if not are_homes_safe(parts, group.code, new.homes):
        raise Conflict("an erasure group needs distinct servers that are not draining, spread over the racks")


def _check_data(
    parts: StateParts,
    group: Group,
    new: NewGroup,
    replaced: Collection[ChunkHandle],
    added: Mapping[ChunkHandle, NewChunk],
) -> None:
    for handle, home in zip(group.data, new.homes, strict=False):
        if handle in added and home in added[handle].servers:
            continue
        chunk = parts.chunks.view(handle)
        if chunk is None or not chunk.replication or chunk.is_inline:
            raise Conflict(f"chunk {id_text(handle)} is unused or inline")
        if home not in chunk.servers:
            raise Conflict(f"chunk {id_text(handle)} has no replica on its home")
        if chunk.group is not None and chunk.group.id not in replaced:
            raise Conflict(f"chunk {id_text(handle)} is in another erasure group")
        if not group.code.covers(chunk.replication):
            raise Conflict(f"chunk {id_text(handle)} must survive more losses than {group.code} does")


def _check_departures(parts: StateParts, group: Group, regrouped: Collection[ChunkHandle]) -> None:
    for handle, chunk in parts.chunks.member_views(group).items():
        if handle not in regrouped and len(chunk.servers) < replicas_to_leave(parts, chunk):
            raise Conflict(f"chunk {id_text(handle)} has too few replicas to leave its erasure group")


@leader_command(MoveHomes, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def move_homes(parts: StateParts, command: MoveHomes) -> m.Done:
    for handle, server_id in command.moves:
        chunk = parts.chunks.view(handle)
        if chunk is None or chunk.group is None or server_id not in chunk.servers:
            continue
        if all(member.home != server_id for member in parts.chunks.members(chunk.group)):
            parts.chunks.set_home(handle, server_id, parts.clock_ms)
    return m.Done()


@leader_command(ExpandMembers, changes={}, shares=(), new_chunks=None, versions={}, is_user_change=False)
def expand_members(parts: StateParts, command: ExpandMembers) -> m.Done:
    for handle in command.handles:
        if parts.chunks.group_of(handle) is not None:
            parts.chunks.set_expanding(handle, is_expanding=command.is_expanding)
    return m.Done()
