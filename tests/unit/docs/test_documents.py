"""The headings, files, modules, tests and messages that the documentation refers to exist."""

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "deploy").rglob("*.md")])
_LINK = re.compile(r"\]\(([^)\s]*)#([^)\s]+)\)")
_FILE = re.compile(r"(?<![\w/])((?:dfs|tests|bench)/[\w./-]+\.py)\b")
_MODULE = re.compile(r"\bpython -m ((?:dfs|tests|bench)(?:\.\w+)*)")
_CODE_BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
_GUARANTEE = re.compile(r'pytest\.mark\.guarantee\(\s*"(.+?)"\s*\)')
_TEST = re.compile(r"`(test_\w+)`")
_STRING_BREAK = re.compile(r"""["']\n\s*f?["']""")  # between two parts of an implicitly concatenated string


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def read_page(name: str) -> str:
    return (ROOT / "docs" / name).read_text("utf-8")


def anchors(document: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a document."""
    text = _CODE_BLOCK.sub("", document.read_text("utf-8"))
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@cache
def product_source() -> str:
    """Return the source of the dfs package, with multi-line string literals joined."""
    return _STRING_BREAK.sub("", "\n".join(path.read_text("utf-8") for path in sorted((ROOT / "dfs").rglob("*.py"))))


@cache
def defined_tests() -> frozenset[str]:
    sources = (path.read_text("utf-8") for path in (ROOT / "tests").rglob("*.py"))
    return frozenset(name for source in sources for name in re.findall(r"def (test_\w+)", source))


@pytest.mark.parametrize("document", DOCUMENTS, ids=relative)
def test_linked_headings_exist(document: Path) -> None:
    found = _LINK.findall(document.read_text("utf-8"))
    links = [
        (document.parent / target if target else document, anchor) for target, anchor in found if ":" not in target
    ]
    assert not [f"{target.name}#{anchor}" for target, anchor in links if anchor not in anchors(target)]


@pytest.mark.parametrize("document", DOCUMENTS, ids=relative)
def test_named_files_and_modules_exist(document: Path) -> None:
    text = document.read_text("utf-8")
    modules = [module.replace(".", "/") for module in _MODULE.findall(text)]
    missing = {name for name in _FILE.findall(text) if not (ROOT / name).exists()}
    missing |= {name for name in modules if not (ROOT / f"{name}.py").exists() and not (ROOT / name).is_dir()}
    assert not missing


@pytest.mark.parametrize("document", DOCUMENTS, ids=relative)
def test_named_tests_exist(document: Path) -> None:
    assert not set(_TEST.findall(document.read_text("utf-8"))) - defined_tests()


def test_every_guarantee_has_marked_tests_and_every_marker_names_a_guarantee() -> None:
    promised = read_page("reference/guarantees.md").partition("\n## Not guaranteed")[0]
    guarantees = set(re.findall(r"^- \*\*(.+?)\.?\*\*", promised, re.MULTILINE))
    modules = (ROOT / "tests").rglob("test_*.py")
    marked = {name for module in modules for name in _GUARANTEE.findall(module.read_text("utf-8"))}
    assert len(guarantees) > 50
    assert not guarantees - marked, "no test has these markers"
    assert not marked - guarantees, "these are not in docs/reference/guarantees.md"


def test_codes_and_events_in_the_message_reference_exist() -> None:
    text = read_page("reference/messages.md").partition("\n## Health findings")[0]  # test_codes.py checks the findings
    named = set(re.findall(r"`([a-z]+(?:_[a-z]+)+)`", text))
    assert len(named) > 20
    assert not {name for name in named if name not in product_source()}
