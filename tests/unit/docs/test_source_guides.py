"""The guides to the source name existing functions and paths, and the architecture page links to all internals."""

import ast
import configparser
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
_NAME = re.compile(r"`([\w./]+)`")


def table_rows(page: str, heading: str) -> list[list[str]]:
    """Return the cells of the rows of all tables whose first column has this heading."""
    blocks = (ROOT / "docs/internals" / page).read_text("utf-8").split("\n\n")
    tables = [block.splitlines()[2:] for block in blocks if block.startswith(f"| {heading} |")]
    assert tables, f"{page} has no table {heading!r}"
    return [row.split("|")[1:-1] for table in tables for row in table]


def functions(path: Path) -> set[str]:
    """Return the functions of a module, and its methods as `Class.method`."""
    module = ast.parse(path.read_text("utf-8"))
    scopes = [("", module), *((f"{node.name}.", node) for node in module.body if isinstance(node, ast.ClassDef))]
    kinds = (ast.FunctionDef, ast.AsyncFunctionDef)
    return {prefix + node.name for prefix, scope in scopes for node in scope.body if isinstance(node, kinds)}


def test_functions_of_the_write_path_are_in_the_named_files() -> None:
    rows = table_rows("write-path.md", "File")
    named = [(file.strip(" `"), name) for file, names, _ in rows for name in _NAME.findall(names)]
    assert len(named) >= len(rows)
    assert not [(file, name) for file, name in named if name not in functions(ROOT / file)]


def test_layout_lists_every_package() -> None:
    listed = {ROOT / name for names, _ in table_rows("architecture.md", "Package") for name in _NAME.findall(names)}
    assert listed == {path.parent for path in ROOT.glob("dfs/*/__init__.py")}


def test_diagram_shows_the_layers_of_the_import_contract() -> None:
    contracts = configparser.ConfigParser()
    contracts.read(ROOT / ".importlinter")
    layers = [line.split(" | ") for line in contracts["importlinter:contract:dfs"]["layers"].strip().splitlines()]
    section = (ROOT / "docs/internals/architecture.md").read_text("utf-8").partition("\n## Source layout\n")[2]
    rows = [re.findall(r"\b([a-z]\w*)(?:\.py)?", line) for line in section.splitlines() if line.startswith("│")]
    row_of = {name: number for number, row in enumerate(rows) for name in row}
    assert set(row_of) == {name for layer in layers for name in layer} - {"__main__", "moved"}
    drawn = [number for layer in layers for number in sorted(row_of[name] for name in layer if name in row_of)]
    assert drawn == sorted(drawn)


@pytest.mark.parametrize(
    ("page", "package"),
    [*(("architecture.md", f"dfs/{name}") for name in ("chunk", "client", "master")), ("mount.md", "dfs/mount")],
)
def test_listed_modules_exist(page: str, package: str) -> None:
    names = [name for paths, _ in table_rows(page, f"Path in `{package}`") for name in _NAME.findall(paths)]
    assert not [name for name in names if not (ROOT / package / name).exists()]


def test_architecture_links_to_every_other_internals_page() -> None:
    page = ROOT / "docs/internals/architecture.md"
    linked = set(re.findall(r"\]\(([\w-]+\.md)", page.read_text("utf-8")))
    assert linked == {path.name for path in page.parent.glob("*.md") if path != page}
