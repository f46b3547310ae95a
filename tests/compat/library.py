"""Extracts and compares the library's public API: classes, methods, fields, functions and errors."""

import importlib
import inspect
from collections.abc import Callable
from typing import Any

type Parameter = list[Any]  # [name, "place" (positional) or "name" (keyword-only), whether it is optional]
type Surface = dict[str, Any]  # by attribute: "value" for a field, or the parameters of a method

CLASSES = {  # by import path; includes the classes that public methods accept or return
    "dfs.client": "Appender ClusterAccess DfsClient DfsFile DfsWriter FileChecksum FileStatus NewAttributes ObjectTree"
    " ReadRules DeletedVersion LockReport RestoreStep WatchEvent"
    " DefaultRetention Stamp Version VersionLock VersioningSettings VersioningStatus VersionsReport",
    "dfs.client.appender": "Appender",
    "dfs.client.open_file": "DfsFile",
    "dfs.client.writer": "DfsWriter",
    "dfs.client.transactions": "Transaction",
    "dfs.client.snapshots": "Snapshots Change",
    "dfs.client.quotas": "Quotas",
    "dfs.client.admin": "ClusterAdmin HandOver MasterAnswer",
    "dfs.client.servers": "ServerAdmin",
    "dfs.client.inspection": "Inspection NodeAnswer",
    "dfs.client.packs": "PackEvents PackItem",
    "dfs.client.unpacking": "UnpackEvents UnpackItem",
    "dfs.client.repacking": "RepackReport",
    "dfs.client.chunk_reads": "ReadCounts",
    "dfs.client.keys": "Keys",
    "dfs.client.objects": "FileRange KeyPage KeyVersion ObjectTree VersionPage",
    "dfs.client.calls.erasure": "Erasure",
    "dfs.client.calls.versions": "Version",
    "dfs.client.versioning.api": "Versioning",
    "dfs.mirror": "Promotion PullEvents PullResult Retention",
    "dfs.net.key_file": "KeyFile",
    "dfs.net.messages": "ErasurePolicy ErasureStatus ErasureUsage FileRange GroupCount KeyRecord ScheduleStatus"
    " ChangedRange DeletedVersion MirrorStatus SnapshotSpace SnapshotUsage",
    "dfs.testing.clock": "FakeClock",
    "dfs.testing.cluster": "ClusterUnderTest",
    "dfs.testing.memory_client": "MemoryClient",
    "dfs.fsspec": "DfsFileSystem",
    "dfs.config": "ClusterConfig MasterConfig ChunkServerConfig",
    "dfs.net.parts": "FileStatus TrashEntry SnapshotStatus QuotaStatus ServerStatus ServerInfo DiskReport SpaceStatus"
    " HealingStatus BalanceStatus MasterStatus CheckpointStatus HealingRules NewAttributes StartProgress",
}
FUNCTIONS = {
    "dfs.config": "load_config find_config",
    "dfs.client.unpacking": "is_packable",
    "dfs.mirror": "promote pull",
    "dfs.paths": "decode_name encode_name from_local to_local",
    "dfs.testing.cluster": "wait_until",
}
CONSTRUCTED_BY_USERS = (
    "ClusterAccess DfsClient DfsFileSystem NewAttributes PackEvents PackItem ReadRules UnpackEvents UnpackItem"
    " ClusterUnderTest FakeClock FileRange MemoryClient Retention DefaultRetention DeletedVersion VersionLock"
)


def library_surface() -> dict[str, Surface]:
    """Return the public API by qualified name. A missing class or function has an empty surface."""
    found: dict[str, Surface] = {}
    for module, names in CLASSES.items():
        for name in names.split():
            kind = getattr(importlib.import_module(module), name, None)
            found[f"{module}.{name}"] = (
                {} if kind is None else _class_surface(kind, is_made=name in CONSTRUCTED_BY_USERS.split())
            )
    for module, names in FUNCTIONS.items():
        for name in names.split():
            function = getattr(importlib.import_module(module), name, None)
            found[f"{module}.{name}"] = {} if function is None else {"()": _parameters(function)}
    errors = importlib.import_module("dfs.errors")
    for name, kind in vars(errors).items():
        if isinstance(kind, type) and issubclass(kind, errors.DfsError):
            found[f"dfs.errors.{name}"] = _error_surface(kind)
    return found


def _error_surface(kind: Any) -> Surface:
    bases = [base.__name__ for base in kind.__mro__ if base.__module__ == "builtins" and base is not object]
    return {"code": kind.code, "bases": bases, "retry": hasattr(kind, "retry")}


def _class_surface(kind: type, *, is_made: bool) -> Surface:
    declared = ("__struct_fields__", "__dataclass_fields__", "_fields")  # the last is that of a named tuple
    fields = [field for name in declared for field in getattr(kind, name, ())]
    surface: Surface = {field: "value" for field in fields if not field.startswith("_")}
    if is_made:
        surface["()"] = _parameters(kind)
    own = {name for base in kind.__mro__ if base.__module__.startswith("dfs") for name in vars(base)}
    for name in sorted(own - surface.keys()):
        value = inspect.getattr_static(kind, name)
        if name.startswith("_"):
            continue
        if isinstance(value, property):
            surface[name] = "value"
        elif isinstance(value, classmethod | staticmethod):
            surface[name] = _parameters(value.__func__)
        elif inspect.isfunction(value):
            surface[name] = _parameters(value)
    return surface


def _parameters(function: Callable[..., Any]) -> list[Parameter]:
    optional = (inspect.Parameter.VAR_KEYWORD, inspect.Parameter.VAR_POSITIONAL)
    return [
        [
            name,
            "name" if one.kind is one.KEYWORD_ONLY else "place",
            one.default is not one.empty or one.kind in optional,
        ]
        for name, one in inspect.signature(function).parameters.items()
        if name not in ("self", "cls")
    ]


def breaking_changes(before: dict[str, Surface], after: dict[str, Surface]) -> list[str]:
    """Report the changes from `before` to `after` that could break an existing program."""
    found = []
    for name, surface in before.items():
        if not after.get(name):
            found.append(f"{name} was removed")
            continue
        for attribute, old in surface.items():
            new = after[name].get(attribute)
            if new is None:
                found.append(f"{name}.{attribute} was removed")
            elif attribute == "code" and new != old:
                found.append(f"the code of {name} is {new}, was {old}")
            elif attribute == "bases":
                found += [f"{name} no longer derives from {base}" for base in old if base not in new]
            elif isinstance(old, list):
                found += [f"{name}.{attribute}: {line}" for line in _signature_breaks(old, new)]
    return found


def _signature_breaks(before: list[Parameter], after: Any) -> list[str]:
    """Report the signature changes that could break an existing call."""
    if not isinstance(after, list):
        return ["is no longer a function"]
    found, now = [], {one[0]: one for one in after}
    for place, (name, how, is_optional) in enumerate(before):
        if name not in now:
            found.append(f"parameter {name} was removed")
        elif how == "place" and (now[name][1] != "place" or after.index(now[name]) != place):
            found.append(f"parameter {name} changed its position")
        elif is_optional and not now[name][2]:
            found.append(f"parameter {name} is no longer optional")
    known = {one[0] for one in before}
    return found + [f"new required parameter {name}" for name, _, is_left in after if name not in known and not is_left]
