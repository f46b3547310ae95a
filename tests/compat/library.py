"""Extracts the part of the library that the manual shows, and compares it with the library of today."""

import importlib
import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator
from typing import Any

type Parameter = list[Any]  # [name, "place" (positional) or "name" (keyword-only), whether it is optional]
type Surface = dict[str, Any]  # by "module:name": "value", the parameters of a function, or the facts of an error

CONSTRUCTED_BY_USERS = (
    "ClusterAccess DfsClient NewAttributes PackEvents PackItem ReadRules UnpackEvents UnpackItem"
    " ClusterUnderTest FileRange MemoryClient Retention DefaultRetention DeletedVersion VersionLock"
)


def documented_surface(manual: str) -> Surface:
    """Return the classes, functions and members of the public modules that library.md names."""
    code = " ".join(re.findall(r"(?m)^### .*|```(?s:.*?)```|`.*?`", manual))
    words = set(re.findall(r"\w+", re.sub(r"  # .*", "", code)))
    surface: Surface = {}
    for module_name in _public_modules(manual):
        module = importlib.import_module(module_name)
        exported = getattr(module, "__all__", ())
        for name in sorted(words & {*dir(module), *exported}):
            value = getattr(module, name)
            is_defined_here = f"{getattr(value, '__module__', '')}.".startswith(f"{module_name}.")
            if not callable(value) or not (is_defined_here or name in exported):
                continue
            surface[f"{module_name}:{name}"] = _describe(value)
            if isinstance(value, type) and not issubclass(value, BaseException):
                members = _members(value)
                surface |= {f"{module_name}:{name}.{member}": members[member] for member in members if member in words}
    return surface


def _public_modules(manual: str) -> Iterator[str]:
    section = manual.split("\n## Public modules\n")[1].split("\n## ", maxsplit=1)[0]
    first_column = " ".join(re.findall(r"(?m)^\| (.*?) \|", section))
    for name in re.findall(r"`(dfs\.[\w.*]+)`", first_column):
        if name.endswith(".*"):
            package = importlib.import_module(name.removesuffix(".*"))
            yield from (module.name for module in pkgutil.iter_modules(package.__path__, name.removesuffix("*")))
        else:
            yield name


def _describe(value: Any) -> Any:
    if not isinstance(value, type):
        return _parameters(value)
    if issubclass(value, BaseException):
        bases = [base.__name__ for base in value.__mro__[1:-1]]
        return {"code": value.code, "bases": bases}
    return _parameters(value) if value.__name__ in CONSTRUCTED_BY_USERS.split() else "value"


def _members(kind: type) -> Surface:
    declared = ("__struct_fields__", "__dataclass_fields__", "_fields")  # the last is that of a named tuple
    members: Surface = {field: "value" for name in declared for field in getattr(kind, name, ())}
    own = {name for base in kind.__mro__ if base.__module__.startswith("dfs") for name in vars(base)}
    for name in sorted(own - members.keys()):
        value = inspect.getattr_static(kind, name)
        if isinstance(value, property):
            members[name] = "value"
        elif isinstance(value, classmethod | staticmethod):
            members[name] = _parameters(value.__func__)
        elif inspect.isfunction(value):
            members[name] = _parameters(value)
    return {name: member for name, member in members.items() if not name.startswith("_")}


def _parameters(function: Callable[..., Any]) -> list[Parameter]:
    optional = (inspect.Parameter.VAR_KEYWORD, inspect.Parameter.VAR_POSITIONAL)
    return [
        [
            name,
            "name" if parameter.kind is parameter.KEYWORD_ONLY else "place",
            parameter.default is not parameter.empty or parameter.kind in optional,
        ]
        for name, parameter in inspect.signature(function).parameters.items()
        if name not in ("self", "cls")
    ]


def breaking_changes(recorded: Surface) -> list[str]:
    """Report the differences from a recorded surface that could break an existing program."""
    return [f"{name}: {line}" for name, before in recorded.items() for line in _breaks(before, _current(name))]


def _current(qualified_name: str) -> Any:
    module_name, _, path = qualified_name.partition(":")
    name, _, member = path.partition(".")
    value = getattr(importlib.import_module(module_name), name, None)
    if value is None:
        return None
    return _members(value).get(member) if member else _describe(value)


def _breaks(before: Any, after: Any) -> list[str]:
    if after is None:
        return ["was removed"]
    if isinstance(before, list):
        return _signature_breaks(before, after)
    if isinstance(before, dict):
        found = [f"no longer derives from {base}" for base in before["bases"] if base not in after["bases"]]
        return found + ([] if before["code"] == after["code"] else [f"has the code {after['code']}"])
    return []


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
