"""Rules that keep faults out and that neither ruff nor mypy knows. A test names all files that break its rule."""

from __future__ import annotations

import ast
import re
import tomllib
from functools import cache
from pathlib import Path

from dfs.config import DEFAULT_CONFIG

ROOT = Path(__file__).parent.parent
MODULE_LINES_MAX = 800
FORBIDDEN_NAMES = frozenset({"utils", "util", "common", "helper", "helpers", "manager", "managers", "misc"})
ALL = sorted(ROOT.glob("[a-z]*/**/*.py"))
SHIPPED = [path for path in ALL if path.is_relative_to(ROOT / "dfs")]
TESTS = [path for path in ALL if path.is_relative_to(ROOT / "tests")]
SHARED_DRAW = re.compile(r"(?<![\w.])random\.(?!Random\b|SystemRandom\b)\w+")
BROAD_EXCEPT = re.compile(r"except\s*:|except\b[^:]*\b(Base)?Exception\b")
Function = ast.FunctionDef | ast.AsyncFunctionDef


def shown(path: Path) -> str:
    return str(path.relative_to(ROOT))


@cache
def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def test_there_is_something_to_check() -> None:
    assert len(SHIPPED) > 20
    assert len(TESTS) > 10


def test_no_module_is_too_long_to_be_read() -> None:
    counts = {shown(path): text_of(path).count("\n") for path in ALL}
    assert not {name: count for name, count in counts.items() if count > MODULE_LINES_MAX}


def test_no_module_is_a_place_for_odd_jobs() -> None:
    assert not [shown(path) for path in ALL if FORBIDDEN_NAMES & set(path.stem.removeprefix("test_").split("_"))]


def test_nothing_draws_from_the_generator_that_all_share() -> None:
    """It is the user's program's (dfs/clock.py), and hypothesis fails tests during which others draw from it."""
    drawn = {
        shown(path): found
        for path in [*SHIPPED, *TESTS]
        if path.name != "test_clock_draws.py" and (found := SHARED_DRAW.findall(text_of(path)))
    }
    assert not drawn


def test_every_test_can_fail() -> None:
    """It has an assertion: an assert, a raises, or a checker that asserts."""
    silent = []
    for path in TESTS:
        if path.name.startswith("test_"):
            functions = [node for node in ast.walk(ast.parse(text_of(path))) if isinstance(node, Function)]
            checkers = {node.name for node in functions if asserts_something(node, set())}
            tests = [node for node in functions if node.name.startswith("test_") and node.name not in checkers]
            silent += [f"{shown(path)}::{node.name}" for node in tests if not asserts_something(node, checkers)]
    assert not silent


def asserts_something(function: Function, checkers: set[str]) -> bool:
    for node in ast.walk(function):
        if isinstance(node, ast.Assert):
            return True
        if isinstance(node, ast.Call):
            name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            if (
                name in checkers
                or name in ("raises", "fail", "warns")
                or name.startswith(("check", "assert", "run_state"))
            ):
                return True
    return False


def test_broad_except_never_swallows_in_silence() -> None:
    """It logs with the traceback, raises, or hands the exception on."""
    silent = [
        f"{shown(path)}:{node.lineno}"
        for path in SHIPPED
        if BROAD_EXCEPT.search(text_of(path))
        for node in ast.walk(ast.parse(text_of(path)))
        if isinstance(node, ast.ExceptHandler) and catches_all(node) and is_silent(node)
    ]
    assert not silent


def catches_all(handler: ast.ExceptHandler) -> bool:
    names = handler.type.elts if isinstance(handler.type, ast.Tuple) else [handler.type]
    return any(name is None or ast.unparse(name) in ("Exception", "BaseException") for name in names)


def is_silent(handler: ast.ExceptHandler) -> bool:
    body = ast.Module(body=handler.body, type_ignores=[])
    used = {name.id for name in ast.walk(body) if isinstance(name, ast.Name)}
    return handler.name not in used and not re.search(r"\braise\b|\.exception\(|exc_info|traceback", ast.unparse(body))


def test_cluster_ini_of_the_repository_is_the_embedded_default() -> None:
    assert (ROOT / "cluster.ini").read_bytes() == DEFAULT_CONFIG.read_bytes()


def test_units_and_alert_rules_come_with_the_installed_program() -> None:
    with (ROOT / "pyproject.toml").open("rb") as file:
        installed = tomllib.load(file)["tool"]["hatch"]["build"]["targets"]["wheel"]["shared-data"]
    names = [path.name for path in (ROOT / "deploy").iterdir() if path.suffix != ".md"]
    assert names
    assert {f"deploy/{name}": f"share/dfs/{name}" for name in names}.items() <= installed.items()


def test_relative_links_between_the_documents_lead_somewhere() -> None:
    broken = []
    for document in [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "deploy").rglob("*.md")]:
        for target in re.findall(r"\]\(([^)#\s]+)", document.read_text(encoding="utf-8")):
            if "://" not in target and not (document.parent / target).exists():
                broken.append(f"{shown(document)} -> {target}")
    assert not broken


def test_tests_that_the_documents_name_exist() -> None:
    names = {name for path in TESTS for name in re.findall(r"def (test_\w+)", text_of(path))}
    for document in [ROOT / "README.md", ROOT / "docs" / "reference" / "guarantees.md"]:
        named = set(re.findall(r"`(test_\w+)`", document.read_text(encoding="utf-8")))
        assert named <= names, f"{document.name} names tests that do not exist: {sorted(named - names)}"
