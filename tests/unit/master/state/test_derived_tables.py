"""The declarations give the same answers as the tables that they are about to replace."""

from __future__ import annotations

from contextlib import suppress
from random import Random
from types import SimpleNamespace, UnionType
from typing import Any, NewType, get_args, get_origin

import msgspec
import pytest

from dfs.errors import InvalidArgument, TailOpen, Unsupported
from dfs.master import raft_state
from dfs.master.access import control, feeds
from dfs.master.admin import statistics
from dfs.master.compaction.compactor import Compactor
from dfs.master.files.recent_changes import changed_paths
from dfs.master.state.access import key_attributes, rights
from dfs.master.state.handlers import history_commands
from dfs.master.state.handlers.table import COMMANDS, MUTATIONS
from dfs.master.state.operations.declarations import OPERATIONS, Change, select
from dfs.master.state.operations.levels import needed_level
from dfs.master.state.queries import request_paths
from dfs.master.state.tree.tails import TailRecord, TailTable, named_paths
from dfs.net import messages as m
from dfs.net.parts import TIME_NOW

PATHS = ["/a", "/a/b", "/a/b/c", "/a/.s3-uploads", "/a/.s3-uploads/u/00001", "/z"]


def draw(rng: Random, kind: Any, name: str = "") -> Any:
    if get_origin(kind) is UnionType:
        return draw(rng, rng.choice(get_args(kind)), name)
    if get_origin(kind) is tuple:
        items = get_args(kind)[:1] * rng.randrange(3) if ... in get_args(kind) else get_args(kind)
        return tuple(draw(rng, item, name) for item in items)
    if kind is bytes or isinstance(kind, NewType):
        return rng.choice([b"", b"x" * 16])
    if kind is str:
        return rng.choice({"removed": ["", *PATHS], "xattrs": ["user.a", "system.posix_acl_access"]}.get(name, PATHS))
    if kind in (int, float, bool):
        return kind(rng.choice([0, 0, 1, 2, TIME_NOW if name == "mtime_us" else -1]))
    if kind is type(None) or not issubclass(kind, msgspec.Struct):
        return None
    return kind(*(draw(rng, kind_of, field) for field, kind_of in FIELDS.get(kind) or fields(kind)))


FIELDS: dict[Any, Any] = {}


def fields(kind: Any) -> Any:
    return FIELDS.setdefault(kind, [(field.name, field.type) for field in msgspec.structs.fields(kind)])


def samples(kinds: Any) -> list[Any]:
    rng = Random(1)
    return [draw(rng, kind) for kind in sorted(kinds, key=lambda kind: kind.type_code) for _ in range(200)]


def test_handlers_and_levels() -> None:
    assert {kind: one.handler for kind, one in COMMANDS.items()} == raft_state._HANDLERS
    assert {kind: one.since.level for kind, one in COMMANDS.items() if one.since.level > 1} == raft_state.SINCE
    assert MUTATIONS == raft_state.MUTATIONS
    state = raft_state.MasterState()
    for command in samples(COMMANDS):
        state.parts.level = needed_level(command)
        with suppress(InvalidArgument):
            state.require_level(command)
        state.parts.level -= 1
        with pytest.raises(Unsupported):
            state.require_level(command)


def test_paths() -> None:
    resolved = {
        kind: {name: lookup.unless or lookup.follows for name, lookup in one.paths.items() if lookup.is_resolved}
        for kind, one in OPERATIONS.items()
    }
    assert {kind: list(found.items()) for kind, found in resolved.items() if found} == {
        kind: list(found.items()) for kind, found in request_paths._FOLLOWED.items()
    }
    lookups = [(kind, name, lookup) for kind, one in OPERATIONS.items() for name, lookup in one.paths.items()]
    assert {(kind, name) for kind, name, lookup in lookups if lookup.on_deleted is True} == request_paths._ON_DELETED
    assert {kind for kind, _, lookup in lookups if lookup.is_shallow is True} == set(request_paths._SHALLOW)
    for request in samples(kind for kind in OPERATIONS if "root_depth" in kind.__struct_fields__):
        found = [path for name in OPERATIONS[type(request)].paths for path in select(request, name)]
        assert found == request_paths._object_paths(request)


def test_rights_audit_and_statistics() -> None:
    requests = {kind: one for kind, one in OPERATIONS.items() if kind in MUTATIONS or kind not in COMMANDS}
    assert {kind for kind, one in requests.items() if one.rights is None} == rights.NODE_ONLY - {m.GetTransportStatus}
    found = {kind: one.rights for kind, one in OPERATIONS.items() if one.rights is not None}
    assert found.keys() == rights.RULES.keys()
    assert {kind: it.node_only_flag for kind, it in found.items() if it.node_only_flag} == rights.NODE_ONLY_OPTIONS
    for request in samples(found):
        assert [need[:4] for need in found[type(request)].needs(request)] == list(rights.RULES[type(request)](request))
    unaudited = {kind for kind, one in requests.items() if not one.is_audited}
    assert unaudited >= control._UNAUDITED
    reads = ("Get", "Stat", "List", "Check", "Find", "Trace", "Locate")
    assert all(kind.__name__.startswith(reads) for kind in unaudited - control._UNAUDITED)
    assert {kind.__name__ for kind, one in requests.items() if not one.is_counted} == statistics._NOT_COUNTED


def test_changes() -> None:
    for command in samples(COMMANDS):
        declared, old = COMMANDS[type(command)], changed_paths(command)
        assert (Change.UNKNOWN in declared.changes.values()) == (old is None)
        if old is None:
            assert declared.changed(command, Change.UNKNOWN) == [getattr(command, "path", "/")]
        elif getattr(command, "root_depth", 0) != -1:
            new = [path for selector in declared.changes for path in select(command, selector)]
            assert list(dict.fromkeys(new)) == list(dict.fromkeys(old))
            removed = set(feeds._removed_trees(command, list(old))) - {""}
            assert set(declared.changed(command, Change.TREE)) == removed
        assert declared.changed(command, Change.CONTENT) == list(key_attributes._changed_files(command, m.Done()))
        assert declared.is_user_change == history_commands.is_change(command)
        compactor: Any = SimpleNamespace(_copied=set())
        Compactor.record_change(compactor, command)
        assert set(declared.shared(command)) == compactor._copied


def test_sealing() -> None:
    tails: Any = TailTable()
    tails.open(TailRecord("/a/b", b"h" * 16, (), 0, 1, 0))
    for command in samples(MUTATIONS):
        seals = COMMANDS[type(command)].seals
        is_needed = seals(command) if callable(seals) else seals
        if is_needed and any(tails.below(path) for path in named_paths(command)):
            with pytest.raises(TailOpen):
                tails.check_sealed(command)
        else:
            tails.check_sealed(command)
