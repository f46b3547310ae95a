"""Wire and on-disk structures may only grow at the end, so that different releases stay compatible.

tests/data/compat/fields.txt lists the fields of all messages, log entries, checkpoints and on-disk files, all enum
values and all fixed layouts. Three changes are compatible: a new last field with a default, a new type code or layout,
and retiring an unused one. `python tests/compat/test_fields_only_grow.py` records them and refuses any other change;
run it before each release. To change a meaning, add a new type code.
"""

import enum
import importlib
import pkgutil
import struct
import sys
from collections.abc import Iterator
from types import EllipsisType, ModuleType, UnionType
from typing import Any, NamedTuple, NewType, TypeAliasType, Union, get_args, get_origin

import msgspec
import pytest

import dfs
from dfs.net.messages import Message, base
from tests.compat.commands import ROOT

pytestmark = pytest.mark.long

LIST = ROOT / "tests" / "data" / "compat" / "fields.txt"
PACKAGES = {  # package -> its prefix in the list
    "net": "net",
    "master": "master",
    "raft": "master",
    "chunk": "chunk",
    "mount.handover.formats": "mount",  # the handover state that a mount daemon leaves for its successor
    "mount.handover.records": "mount",
    "mount.layout": "mount",
    "mount.commit.copies": "mount",
    "mount.write_back": "mount",
    "csi.channel": "csi",  # a new mount service takes over from that of an earlier release
    "csi.state": "csi",
}
SERIALIZED_PACKAGES = tuple(f"dfs.{package}." for package in PACKAGES)
RETIRED = "retired"
REWRITE = "python tests/compat/test_fields_only_grow.py"
ADVICE = (
    "earlier releases still read and write the old form. Restore its position, name, type and default, and add new"
    " data as a last field with a default or under a new type code. (If it was never released, remove"
    f" its entry from {LIST.relative_to(ROOT)}.)"
)


class Entry(NamedTuple):
    """A structure's identifier (`message 0x0012`, `tag 3`) and its fields as text, in order."""

    kind: str
    fields: tuple[str, ...] = ()


# --- the current code ---------------------------------------------------------------------------------------


def entries(*, with_inner: bool = True) -> dict[str, Entry]:
    """Return all wire and on-disk structures, by names without the module, so that classes can move.

    `with_inner` also includes structures from modules that neither send nor store anything.
    """
    found: dict[str, Entry] = {}
    for package, shown in PACKAGES.items():
        for module in modules(f"dfs.{package}"):
            own = dict(own_entries(module, shown))
            if not with_inner:
                is_json = shown == "csi" or any(isinstance(it, msgspec.json.Decoder) for it in vars(module).values())
                own = {name: entry for name, entry in own.items() if entry.kind != "object" or is_json}
                own = {} if all(entry.kind == "numbers" for entry in own.values()) else own
            for name, entry in own.items():
                assert found.setdefault(name, entry) == entry, f"two structures are named {name}"
    return found


def own_entries(module: ModuleType, package: str) -> Iterator[tuple[str, Entry]]:
    for name, thing in vars(module).items():
        if isinstance(thing, struct.Struct) and not thing.format.startswith("@"):
            yield f"layout {thing.format}", Entry("layout")
        elif isinstance(thing, type) and (thing.__module__, thing.__name__) == (module.__name__, name):
            entry = entry_of(thing)
            if entry is not None:
                yield f"{package}.{name}", entry


def modules(package: str) -> Iterator[ModuleType]:
    root = importlib.import_module(package)
    yield root
    for module in pkgutil.walk_packages(getattr(root, "__path__", []), f"{package}."):
        yield importlib.import_module(module.name)


def entry_of(thing: type) -> Entry | None:
    if issubclass(thing, enum.IntEnum):
        return Entry("numbers", tuple(f"{member.name} = {member.value}" for member in thing))
    if not issubclass(thing, msgspec.Struct):
        return None
    is_base = (issubclass(thing, Message) and not vars(thing).get("type_code")) or not thing.__struct_fields__
    if is_base and any(child.__module__.startswith(SERIALIZED_PACKAGES) for child in thing.__subclasses__()):
        return None
    config, number = thing.__struct_config__, thing.type_code if issubclass(thing, Message) else 0
    kind = f"message {number:#06x}" if number else "array" if config.array_like else "object"
    if config.tag is not None:
        kind = f"tag {config.tag}"
    return Entry(kind, tuple(map(field_text, msgspec.structs.fields(thing))))


def field_text(field: msgspec.structs.FieldInfo) -> str:
    text = f"{field.encode_name}: {type_text(field.type)}"
    if isinstance(field.default, msgspec.Struct) and field.default == type(field.default)():
        return f"{text} = {type(field.default).__name__}()"  # it may grow; its own entry lists its defaults
    if field.default is not msgspec.NODEFAULT:
        return f"{text} = {field.default!r}"
    if field.default_factory is not msgspec.NODEFAULT:
        return f"{text} = {field.default_factory()!r}"
    return text


def type_text(kind: Any) -> str:
    if isinstance(kind, EllipsisType):
        return "..."
    if isinstance(kind, TypeAliasType):
        return type_text(kind.__value__)
    if get_origin(kind) in (Union, UnionType):
        return " | ".join(map(type_text, get_args(kind)))
    if get_args(kind):
        return f"{type_text(get_origin(kind))}[{', '.join(map(type_text, get_args(kind)))}]"
    return str(kind.__name__) if isinstance(kind, type | NewType) else str(kind).removeprefix("typing.")


# --- the recorded list --------------------------------------------------------------------------------------


def written() -> dict[str, Entry]:
    found: dict[str, Entry] = {}
    for line in LIST.read_text(encoding="utf-8").splitlines() if LIST.exists() else ():
        if line.startswith("    "):
            name, entry = found.popitem()
            found[name] = Entry(entry.kind, (*entry.fields, line.strip()))
        elif line and not line.startswith("#"):
            name, _, kind = line.partition(" · ")
            found[name] = Entry(kind)
    return found


def incompatible_changes(before: dict[str, Entry], now: dict[str, Entry]) -> list[str]:
    """Report the changes that a program built against `before` would misinterpret."""
    found = []
    owners = {entry.kind: name for name, entry in now.items() if entry.kind.startswith("message")}
    for name, old in before.items():
        number = old.kind.removeprefix(f"{RETIRED} ")
        new = now.get(name)
        if owners.get(number, name) != name:
            found.append(f"{owners[number]} took the number of {name} ({number})")
        elif new is None or old.kind.startswith(RETIRED):
            continue
        elif new.kind != old.kind:
            found.append(f"{name} was {old.kind}, is {new.kind}")
        elif old.kind == "numbers":
            found += [f"{name} no longer has {member}" for member in old.fields if member not in new.fields]
        else:
            found += [f"{name}: {line}" for line in incompatible_fields(old.fields, new.fields)]
    return found


def incompatible_fields(before: tuple[str, ...], now: tuple[str, ...]) -> Iterator[str]:
    for place, old in enumerate(before):
        new = now[place] if place < len(now) else "nothing"
        if new != old:
            yield f"field {place + 1} was `{old}`, is `{new}`"
            return  # all later fields have shifted too
    for new in now[len(before) :]:
        if " = " not in new:
            yield f"the new field `{new}` has no default, and earlier programs do not send it"


def vanished(before: dict[str, Entry], now: dict[str, Entry]) -> list[str]:
    """Return the structures that were removed. A layout that only grew at the end does not count."""
    layouts = tuple(name for name in now if now[name].kind == "layout")
    return [
        name
        for name, entry in before.items()
        if name not in now and not entry.kind.startswith(RETIRED)
        if entry.kind != "layout" or not any(layout.startswith(name) for layout in layouts)
    ]


# --- the tests ----------------------------------------------------------------------------------------------------


@pytest.mark.guarantee("Stored data stays readable")
def test_wire_and_disk_structures_only_grow_at_the_end() -> None:
    incompatible = incompatible_changes(written(), entries())
    assert not incompatible, "\n".join([*incompatible, ADVICE])


def test_removed_structures_are_marked_as_retired() -> None:
    gone = vanished(written(), entries())
    assert not gone, (
        f"removed: {', '.join(gone)}. If no supported release sends it and no disk holds it, run {REWRITE} to mark it"
        f" as {RETIRED}; its type code is then never reused"
    )


def test_field_list_matches_the_release_version() -> None:
    heading = LIST.read_text(encoding="utf-8").partition("\n")[0]
    assert heading.endswith(f" {dfs.__version__}"), f"a new release: run {REWRITE}"


def test_retired_type_codes_are_refused() -> None:
    retired = {name: entry.kind for name, entry in written().items() if entry.kind.startswith(f"{RETIRED} message")}
    assert retired == {f"net.{name}": f"{RETIRED} message {number:#06x}" for number, name in base.RETIRED.items()}


GROWN = {
    "a.Kept": Entry("message 0x0001", ("path: str", "size: int = 0")),
    "a.New": Entry("message 0x0003", ("path: str",)),
    "a.Kind": Entry("numbers", ("FILE = 1", "LINK = 2")),
}
BEFORE = {
    "a.Kept": Entry("message 0x0001", ("path: str",)),
    "a.Gone": Entry("retired message 0x0002", ("path: str",)),
    "a.Kind": Entry("numbers", ("FILE = 1",)),
}


def test_growth_at_the_end_is_compatible() -> None:
    assert incompatible_changes(BEFORE, GROWN) == []


def test_layout_is_removed_only_if_no_layout_extends_it() -> None:
    before = {"layout <4sB": Entry("layout")}
    assert vanished(before, {"layout <4sBQ": Entry("layout")}) == []
    assert vanished(before, {"layout <4sQ": Entry("layout")}) == ["layout <4sB"]


@pytest.mark.parametrize(
    ("name", "entry"),
    [
        ("a.Kept", Entry("message 0x0001", ("size: int = 0", "path: str"))),
        ("a.Kept", Entry("message 0x0001", ("path: bytes",))),
        ("a.Kept", Entry("message 0x0001", ())),
        ("a.Kept", Entry("message 0x0001", ("path: str", "size: int"))),
        ("a.Kept", Entry("message 0x0004", ("path: str",))),
        ("a.New", Entry("message 0x0002", ("path: str",))),
        ("a.Kind", Entry("numbers", ("FILE = 2",))),
    ],
)
def test_incompatible_change_is_detected(name: str, entry: Entry) -> None:
    assert len(incompatible_changes(BEFORE, {**GROWN, name: entry})) == 1


def rewrite() -> None:
    """Update the list with new and retired structures."""
    before, now = written(), entries(with_inner=False)
    incompatible = incompatible_changes(before, now)
    if incompatible:
        sys.exit("\n".join([*incompatible, ADVICE]))
    retired = {
        name: before[name] for name in before.keys() - now.keys()
    }  # already retired entries, and layouts that grew
    for name in vanished(before, now):
        retired[name] = Entry(f"{RETIRED} {before[name].kind}", before[name].fields)
    lines = [f"# Wire and on-disk structures. Written by {REWRITE} for release {dfs.__version__}"]
    for name, entry in sorted({**now, **retired}.items()):
        lines += [f"{name} · {entry.kind}", *(f"    {field}" for field in entry.fields)]
    LIST.write_text("\n".join(lines) + "\n", encoding="utf-8")


if __name__ == "__main__":
    rewrite()
