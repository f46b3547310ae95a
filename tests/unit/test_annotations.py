"""Every annotation can be evaluated, as `inspect.signature`, `help` and `mock.create_autospec` do."""

import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from typing import TypeAliasType

import dfs


def definitions(owner: object, module: str) -> Iterator[object]:
    """Yield the functions, classes and aliases that a module or class defines, including nested ones."""
    for member in list(vars(owner).values()):
        inner = member.fget if isinstance(member, property) else member
        if isinstance(inner, staticmethod | classmethod):
            inner = inner.__func__
        is_definition = inspect.isfunction(inner) or isinstance(inner, type | TypeAliasType)
        if is_definition and inner.__module__ == module and inner is not owner:
            yield inner
            if isinstance(inner, type):
                yield from definitions(inner, module)


def test_annotations_can_be_evaluated() -> None:
    """In a class with a method `list`, write `builtins.list`."""
    names = [module.name for module in pkgutil.walk_packages(dfs.__path__, "dfs.")]
    modules = [importlib.import_module(name) for name in names if name != "dfs.system.windows"]
    found = [definition for module in modules for definition in definitions(module, module.__name__)]
    failures = []
    for definition in found:
        try:
            _ = definition.__value__ if isinstance(definition, TypeAliasType) else inspect.get_annotations(definition)
        except (AttributeError, ImportError, NameError, TypeError) as error:
            failures.append(f"{definition.__module__}: {definition!r}: {error}")
    assert len(found) > 5000
    assert not failures, "\n".join(failures)
