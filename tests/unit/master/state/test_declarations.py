"""Every operation has one complete declaration, and the leader logs nothing that an older master cannot apply."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from dfs.feature_level import LEVEL
from dfs.master.state import commands
from dfs.master.state.handlers.relocation import RelocatedExtents
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.declarations import Change, leader_command, mutation, read, request
from dfs.master.state.operations.levels import in_logged_form
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import ANY, NODE_ONLY, on_root
from dfs.net import messages as m
from dfs.net.messages import base
from dfs.net.parts import LOCK_END, CallId, FileLock

CALL, HOLDER, LOCK = CallId(b"s" * 16, 1, 1), b"h" * 16, FileLock(1, 1, True, True, 0, LOCK_END)


class Undeclared(m.Mutation, frozen=True, array_like=True):
    path: str
    holder: bytes


def test_every_mutation_and_log_command_is_declared() -> None:
    logged = {kind for code, kind in base._TYPES.items() if code >> 8 == 0x08 or issubclass(kind, m.Mutation)}
    assert logged - COMMANDS.keys() == {commands.AsKey, m.ForwardedMutation, RelocatedExtents}, "envelopes and a reply"


@pytest.mark.parametrize("decorator", [mutation, leader_command, read, request])
def test_no_property_has_a_default(decorator: Callable[..., Any]) -> None:
    _, *properties = inspect.signature(decorator).parameters.values()
    assert {(one.kind, one.default) for one in properties} == {
        (inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.empty)
    }


@pytest.mark.parametrize(
    ("kind", "wrong", "text"),
    [
        (m.Touch, {}, "declared twice"),
        (Undeclared, {"paths": {"target": follow()}}, "does not have"),
        (Undeclared, {"paths": {"path": follow(unless="is_itself")}}, "does not have"),
        (Undeclared, {"changes": {"target": Change.ENTRY}}, "does not have"),
        (Undeclared, {"shares": ["source"]}, "does not have"),
        (Undeclared, {"rights": on_root(ANY)}, "must confine"),
    ],
)
def test_inconsistent_declaration_is_refused(kind: type[m.Mutation], wrong: dict[str, Any], text: str) -> None:
    valid = {"since": 1, "paths": {}, "rights": NODE_ONLY, "seals": False, "changes": {}, "shares": ()}
    with pytest.raises(TypeError, match=text):
        mutation(kind, **valid | wrong, is_user_change=True)(lambda _parts, _command: m.Done())


@pytest.mark.parametrize(
    ("sent", "known_count"),  # the number of fields in release formats 2 and 3
    [
        (m.LockFile(CALL, HOLDER, LOCK, True, waits=True, behind=LOCK), 4),
        (m.KeepLocks(CALL, HOLDER, successor=b"n" * 16), 3),
        (m.AppendExtents(CALL, "/f", (), (), seen=(1, 1)), 7),
    ],
    ids=["LockFile", "KeepLocks", "AppendExtents"],
)
def test_fields_of_level_4_are_not_logged_before_it(sent: m.Mutation, known_count: int) -> None:
    assert in_logged_form(sent, LEVEL, 3) == sent
    for level in (2, 3):
        logged = m.encode(in_logged_form(sent, level, 3))
        known = msgspec.msgpack.encode(msgspec.msgpack.decode(m.encode(sent))[:known_count])
        commands.refuse_unknown(logged, known, "the command")  # as an older master does
        assert msgspec.msgpack.decode(logged)[:known_count] == msgspec.msgpack.decode(known)
