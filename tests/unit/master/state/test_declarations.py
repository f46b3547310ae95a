"""Every operation has one complete declaration."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any, get_args

import msgspec
import pytest

from dfs.master.state import commands
from dfs.master.state.handlers.relocation import RelocatedExtents, RelocateExtents
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.operations.declarations import Change, leader_command, mutation, new_chunks_of, read, request
from dfs.master.state.operations.lookups import follow
from dfs.master.state.operations.rights import ANY, NODE_ONLY, on_root
from dfs.net import messages as m
from dfs.net.messages import base
from dfs.net.parts import CallId, NewAttributes, NewChunk
from tests.support.sample_messages import sample

CALL = CallId(b"s" * 16, 1, 1)


class Undeclared(m.Mutation, frozen=True, array_like=True):
    path: str
    holder: bytes


def test_every_mutation_and_log_command_is_declared() -> None:
    logged = {kind for code, kind in base._TYPES.items() if code >> 8 == 0x08 or issubclass(kind, m.Mutation)}
    assert logged - COMMANDS.keys() == {commands.AsKey, m.ForwardedMutation, RelocatedExtents}, "envelopes and a reply"


def fields_of_type(kind: Any, wanted: type, prefix: str = "") -> Iterator[str]:
    """Yield the dotted names of the fields, at any depth, that can hold a value of the type `wanted`."""
    if kind is wanted:
        yield prefix.lstrip(".")
    elif isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        for field in msgspec.structs.fields(kind):
            yield from fields_of_type(field.type, wanted, f"{prefix}.{field.name}")
    for argument in get_args(kind):
        yield from fields_of_type(argument, wanted, prefix)


def test_every_field_with_new_chunks_is_declared() -> None:
    """Otherwise an access key could commit a chunk without a receipt."""
    for kind in COMMANDS.keys() - {RelocateExtents}:
        declared = COMMANDS[kind].new_chunks
        assert list(fields_of_type(kind, NewChunk)) == ([] if declared is None else [declared]), kind


def test_relocation_commits_its_chunk_only_while_that_is_new() -> None:
    command = sample(RelocateExtents)
    assert new_chunks_of(msgspec.structs.replace(command, is_new=True)) == (command.chunk,)
    assert new_chunks_of(msgspec.structs.replace(command, is_new=False)) == ()


def test_attributes_are_in_the_fields_that_the_restrictions_of_a_key_cover() -> None:
    """`key_attributes.restricted` finds them by name. Each change of a `WriteBack` is restricted as a mutation."""
    for kind in {kind for kind, declared in COMMANDS.items() if declared.rights} - {m.WriteBack}:
        assert list(fields_of_type(kind, NewAttributes)) in ([], ["attributes"], ["files.attributes"]), kind


@pytest.mark.parametrize("decorator", [mutation, leader_command, read, request])
def test_no_property_but_the_level_and_the_batch_has_a_default(decorator: Callable[..., Any]) -> None:
    _, *properties = inspect.signature(decorator).parameters.values()
    assert {(one.kind, one.default) for one in properties if one.name not in ("since", "batch")} == {
        (inspect.Parameter.KEYWORD_ONLY, inspect.Parameter.empty)
    }


class Unbounded(m.Mutation, frozen=True, array_like=True):
    paths: tuple[str, ...]


@pytest.mark.parametrize(
    ("kind", "wrong", "text"),
    [
        (m.Touch, {}, "declared twice"),
        (Undeclared, {"paths": {"target": follow()}}, "does not have"),
        (Undeclared, {"paths": {"path": follow(unless="is_itself")}}, "does not have"),
        (Undeclared, {"changes": {"target": Change.ENTRY}}, "does not have"),
        (Undeclared, {"shares": ["source"]}, "does not have"),
        (Undeclared, {"new_chunks": "chunks"}, "does not have"),
        (Undeclared, {"rights": on_root(ANY)}, "must confine"),
        (Unbounded, {}, "what bounds its work"),
    ],
)
def test_inconsistent_declaration_is_refused(kind: type[m.Mutation], wrong: dict[str, Any], text: str) -> None:
    valid = {
        "paths": {},
        "rights": NODE_ONLY,
        "seals": False,
        "changes": {},
        "shares": (),
        "new_chunks": None,
        "versions": {},
    }
    with pytest.raises(TypeError, match=text):
        mutation(kind, **valid | wrong, is_user_change=True)(lambda _parts, _command: m.Done())
