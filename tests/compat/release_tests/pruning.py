"""Removes the tests that are out of scope from an extracted release, so that the others can be imported and run.

Each top-level statement that depends on something internal (see scope.py) is replaced with blank lines. All line
numbers therefore remain those of the release.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from tests.compat.release_tests import scope

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
IMPORTS = (ast.Import, ast.ImportFrom)
IMPORT_IN_SCRIPT = re.compile(r"\bfrom (dfs[\w.]*) import (\w+(?:, \w+)*)")
AUTOUSE = "<autouse>"  # stands for the fixtures that every test uses, some of which protect the machine


class Pruner:
    """Prunes the modules of one extracted release in place, each after the modules that it imports."""

    def __init__(self, tree: Path) -> None:
        self._tree = tree
        self._removed: dict[Path, set[str]] = {tree / path: set() for path in scope.REPLACED}

    def prune(self, path: Path) -> set[str]:
        """Prune a module unless that is already done, and return the names that it has lost."""
        if path in self._removed:
            return self._removed[path]
        self._removed[path] = set()  # ends an import cycle
        source = path.read_text(encoding="utf-8")
        for qualified, value in scope.DEFINED.items():  # an import inside a function
            module, _, name = qualified.rpartition(".")
            source = source.replace(f"    from {module} import {name}\n", f"    {name} = {value}\n")
        body, lines = ast.parse(source).body, source.split("\n")
        removed = self._lost_fixtures(path) - {name for statement in body for name in bound_by(statement)}
        for statement in body:
            if isinstance(statement, IMPORTS):
                removed |= self._prune_import(statement, lines)
        kept = {statement: set(used_by(statement)) for statement in body if not isinstance(statement, IMPORTS)}
        lost = [statement for statement in kept if self._uses_internals(statement)]
        while lost := lost or [statement for statement, used in kept.items() if used & removed]:
            statement = lost.pop()
            del kept[statement]
            removed |= bound_by(statement)
            if is_autouse(statement):
                removed.add(AUTOUSE)
            replace(lines, statement, "")
        for statement in kept:
            if path.name.startswith("test_") and getattr(statement, "name", "").startswith(("test_", "check_")):
                defer_assertions(lines, statement)
        path.write_text("\n".join([*lines, "from release_plugin import deferred_failure\n"]), encoding="utf-8")
        self._removed[path] = removed
        return removed

    def _lost_fixtures(self, path: Path) -> set[str]:
        conftests = [folder / "conftest.py" for folder in path.parents if folder.is_relative_to(self._tree)]
        return {name for conftest in conftests if conftest.exists() for name in self.prune(conftest)}

    def _prune_import(self, statement: ast.Import | ast.ImportFrom, lines: list[str]) -> set[str]:
        """Drop the unavailable names from an import. Return them, with the lost attributes of imported modules."""
        removed, kept, defined = set(), [], []
        for alias, qualified in imported_by(statement):
            name = alias.asname or alias.name
            if qualified in scope.DEFINED:
                defined.append(f"{name} = {scope.DEFINED[qualified]}")
            elif self._is_unavailable(qualified):
                removed.add(name)
            else:
                kept.append(alias)
                removed |= {f"{name}.{attribute}" for attribute in self._lost_by(qualified)}
        statement.names = kept
        replace(lines, statement, "; ".join([ast.unparse(statement), *defined] if kept else defined))
        return removed

    def _lost_by(self, module: str) -> set[str]:
        """Return the names that a module has lost; only the release's own helpers and tests lose any."""
        path = self._tree / module.replace(".", "/")
        files = [file for file in (path / "__init__.py", path.parent / f"{path.name}.py") if file.exists()]
        return self.prune(files[0]) if module and files else set()

    def _is_unavailable(self, qualified: str) -> bool:
        module, _, name = qualified.rpartition(".")
        return scope.is_internal(qualified) or name in self._lost_by(module)

    def _uses_internals(self, statement: ast.stmt) -> bool:
        for node in ast.walk(statement):
            names: list[str] = []
            match node:
                case ast.Attribute() if scope.INTERNAL_ATTRIBUTE.fullmatch(ast.unparse(node)):
                    return True
                case ast.Import() | ast.ImportFrom():
                    names = [qualified for _, qualified in imported_by(node)]
                case ast.Constant(value=str(script)):
                    found = IMPORT_IN_SCRIPT.findall(script)
                    names = [f"{module}.{name}" for module, listed in found for name in listed.split(", ")]
                case ast.Call(args=[ast.Constant(value=str(target)), *_]) if is_patch(node):
                    names = [target]
                case ast.Call(args=[owner, ast.Constant(value=str(name)), *_]) if is_patch(node):
                    if scope.INTERNAL_ATTRIBUTE.fullmatch(f"{ast.unparse(owner)}.{name}"):
                        return True
            if any(map(self._is_unavailable, names)):
                return True
        return False


def is_test(statement: ast.stmt) -> bool:
    return isinstance(statement, FUNCTIONS) and statement.name.startswith("test_")


def is_autouse(statement: ast.stmt) -> bool:
    return any("autouse=True" in ast.unparse(decorator) for decorator in getattr(statement, "decorator_list", ()))


def is_patch(call: ast.Call) -> bool:
    return ast.unparse(call.func).rpartition(".")[2] in ("setattr", "delattr", "patch", "object")


def tests_in(path: Path) -> list[str]:
    """Return the names of a module's test functions."""
    return re.findall(r"^(?:async )?def (test_\w+)", path.read_text(encoding="utf-8"), re.MULTILINE)


def imported_by(statement: ast.Import | ast.ImportFrom) -> list[tuple[ast.alias, str]]:
    prefix = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
    return [(alias, prefix + alias.name) for alias in statement.names]


def bound_by(statement: ast.stmt) -> set[str]:
    """Return the global names that a top-level statement defines."""
    if isinstance(statement, (*FUNCTIONS, ast.ClassDef)):
        return {statement.name}
    if isinstance(statement, ast.Assign):
        return {name for target in statement.targets for name in assigned_in(target)}
    return assigned_in(statement)


def assigned_in(root: ast.AST) -> set[str]:
    nodes = list(ast.walk(root))
    return (
        {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        | {node.arg for node in nodes if isinstance(node, ast.arg)}
        | {node.asname or node.name for node in nodes if isinstance(node, ast.alias)}
    )


def used_by(statement: ast.stmt) -> Iterator[str]:
    """Yield the global names, their attributes (`module.name`) and the fixtures that a top-level statement needs."""
    local = assigned_in(statement) if isinstance(statement, (*FUNCTIONS, ast.ClassDef)) else set()
    for node in ast.walk(statement):
        match node:
            case ast.Name(id=name) if name not in local:
                yield name
            case ast.Attribute(value=ast.Name(id=name), attr=attribute) if name not in local:
                yield f"{name}.{attribute}"
            case ast.Call(func=ast.Attribute(attr="usefixtures" | "getfixturevalue")):
                yield from (str(argument.value) for argument in node.args if isinstance(argument, ast.Constant))
    if is_test(statement):
        yield from ("pytestmark", AUTOUSE)
    if isinstance(statement, FUNCTIONS):
        is_fixture = any("fixture" in ast.unparse(decorator) for decorator in statement.decorator_list)
        if is_fixture or is_test(statement):
            yield from (argument.arg for argument in (*statement.args.args, *statement.args.kwonlyargs))


def replace(lines: list[str], statement: ast.stmt, text: str) -> None:
    """Replace a top-level statement with one line of text and as many blank lines as keep the numbering."""
    first = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ()))) - 1
    end = statement.end_lineno or statement.lineno
    lines[first:end] = [text] + [""] * (end - first - 1)


def defer_assertions(lines: list[str], parent: ast.AST) -> None:
    """Let a test continue after a failed `assert`, so that a listed assertion does not hide the later ones."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Assert):
            lines[node.lineno - 1] = lines[node.lineno - 1].replace("assert", "with deferred_failure(): assert", 1)
        elif not isinstance(node, (*FUNCTIONS, ast.ClassDef)):
            defer_assertions(lines, node)
