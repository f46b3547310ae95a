"""Project rules that ruff and mypy cannot check. Each test reports all files that break its rule."""

import ast
import re
import tomllib
from functools import cache
from pathlib import Path

from dfs.config import DEFAULT_CONFIG
from tests import conftest
from tests.support import durations, tiers

ROOT = Path(__file__).parent.parent
ALL = sorted(ROOT.glob("[a-z]*/**/*.py"))
SHIPPED = [path for path in ALL if path.is_relative_to(ROOT / "dfs")]
TESTS = [path for path in ALL if path.is_relative_to(ROOT / "tests")]
WAIT_MIN_S = 30
SHARED_DRAW = re.compile(r"(?<![\w.])random\.(?!Random\b|SystemRandom\b)\w+")
BROAD_EXCEPT = re.compile(r"except\s*:|except\b[^:]*\b(Base)?Exception\b")


def shown(path: Path) -> str:
    return str(path.relative_to(ROOT))


@cache
def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def test_source_files_are_found() -> None:
    assert len(SHIPPED) > 20
    assert len(TESTS) > 10


@cache
def imports_of(path: Path) -> set[str]:
    """Return the dotted names that a module imports from tests/ and bench/."""
    found = re.findall(r"^\s*(?:from ((?:tests|bench)\b\S*) )?import (\([^)]*\)|.*)", text_of(path), re.MULTILINE)
    names = {f"{package}.{name}".lstrip(".") for package, listed in found for name in re.findall(r"[\w.]+", listed)}
    return {name for name in names if name.startswith(("tests.", "bench."))}


def test_no_module_imports_a_test_module() -> None:
    """Shared fixtures belong in a conftest.py, and shared harnesses in tests/support."""
    assert not [f"{shown(path)}: {name}" for path in ALL for name in imports_of(path) if ".test_" in name]


def test_tests_do_not_import_the_benchmarks() -> None:
    """The benchmarks import tests/support. Their own tests are in bench/tests."""
    assert not [f"{shown(path)}: {name}" for path in TESTS for name in imports_of(path) if name.startswith("bench.")]


def test_test_lists_in_conftest_name_existing_files() -> None:
    """Otherwise a module that is moved would silently lose its settings."""
    prefixes = (*conftest.FAILOVER, *conftest.REAL_STARTS)
    assert not [prefix for prefix in prefixes if not any(ROOT.glob(prefix + "*"))]


def test_slow_modules_have_a_tier_mark() -> None:
    """A new integration test or simulation without one would silently become part of `make test`."""
    modules = [shown(path) for path in ROOT.glob("tests/*/**/test_*.py")]
    slow = [module for module in modules if not module.startswith(("tests/unit/", "tests/contract/"))]
    unmarked = [it for it in slow if "quick" in tiers.possible_tiers(it) and "mark.long" not in text_of(ROOT / it)]
    assert not unmarked, "add `pytestmark = pytest.mark.long` or `.full`; see tests/support/tiers.py"


def test_tiers_are_within_their_budgets() -> None:
    static = ("tests/test_tidy.py", "tests/unit/docs/")  # `make check` runs these
    modules = [shown(path) for top in ("tests", "bench") for path in (ROOT / top).rglob("test_*.py")]
    problems = durations.budget_problems(durations.read_record(), [it for it in modules if not it.startswith(static)])
    assert not problems, "\n".join(problems)


def test_waits_are_generous() -> None:
    """The timeout of `wait_until` only detects a hang, so a short one can only fail a busy machine."""
    short = [
        f"{shown(path)}:{node.lineno}"
        for path in TESTS
        if "wait_until(" in text_of(path)
        for node in ast.walk(ast.parse(text_of(path)))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "wait_until"
        for wait in node.args[1:2]
        if isinstance(wait, ast.Constant) and wait.value < WAIT_MIN_S
    ]
    assert not short


def test_global_random_generator_is_not_used() -> None:
    """It belongs to the user's program (dfs/runtime/clock.py), and Hypothesis fails a test if other code uses it."""
    drawn = {
        shown(path): found
        for path in [*SHIPPED, *TESTS]
        if path.name != "test_clock_random.py" and (found := SHARED_DRAW.findall(text_of(path)))
    }
    assert not drawn


def test_broad_except_never_swallows_the_error() -> None:
    """The handler must log the traceback, raise, or pass the exception on."""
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


def test_units_and_alert_rules_are_installed() -> None:
    with (ROOT / "pyproject.toml").open("rb") as file:
        installed = tomllib.load(file)["tool"]["hatch"]["build"]["targets"]["wheel"]["shared-data"]
    names = [path.name for path in (ROOT / "deploy").iterdir() if path.suffix in (".json", ".service", ".yml")]
    assert names
    assert {f"deploy/{name}": f"share/dfs/{name}" for name in names}.items() <= installed.items()


def test_relative_links_in_documents_resolve() -> None:
    broken = []
    for document in [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "deploy").rglob("*.md")]:
        for target in re.findall(r"\]\(([^)#\s]+)", document.read_text(encoding="utf-8")):
            if "://" not in target and not (document.parent / target).exists():
                broken.append(f"{shown(document)} -> {target}")
    assert not broken
