"""Do the documents name only what there is: headings, files, modules, and the messages of the program?"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
DOCUMENTS = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), *(ROOT / "deploy").rglob("*.md")])
_LINK = re.compile(r"\]\(([^)\s]*)#([^)\s]+)\)")
_FILE = re.compile(r"(?<![\w/])((?:dfs|tests|bench)/[\w./-]+\.py)\b")
_MODULE = re.compile(r"\bpython -m ((?:dfs|tests|bench)(?:\.\w+)*)")
_CODE_BLOCK = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


_SPLIT = re.compile(r"""["']\n\s*f?["']""")  # a string that goes on in the next line
_SECTION = re.compile(r"'([^'\n]{3,60})' in docs/([\w/-]+\.md)")


def shown(path: Path) -> str:
    return str(path.relative_to(ROOT))


def anchors(document: Path) -> set[str]:
    """Return what a link to a heading of this document may end with, as GitHub makes it."""
    text = _CODE_BLOCK.sub("", document.read_text("utf-8"))
    headings = re.findall(r"^#+ (.+)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("document", DOCUMENTS, ids=shown)
def test_links_to_headings_lead_somewhere(document: Path) -> None:
    found = _LINK.findall(document.read_text("utf-8"))
    links = [
        (document.parent / target if target else document, anchor) for target, anchor in found if ":" not in target
    ]
    assert not [f"{target.name}#{anchor}" for target, anchor in links if anchor not in anchors(target)]


@pytest.mark.parametrize("document", DOCUMENTS, ids=shown)
def test_files_and_modules_that_a_document_names_exist(document: Path) -> None:
    text = document.read_text("utf-8")
    modules = [module.replace(".", "/") for module in _MODULE.findall(text)]
    missing = {name for name in _FILE.findall(text) if not (ROOT / name).exists()}
    missing |= {name for name in modules if not (ROOT / f"{name}.py").exists() and not (ROOT / name).is_dir()}
    assert not missing


def test_sections_that_messages_send_their_readers_to_exist() -> None:
    sources = [*(ROOT / "dfs").rglob("*.py"), ROOT / "deploy" / "alert-rules.yml"]
    found = {place for path in sources for place in _SECTION.findall(_SPLIT.sub("", path.read_text("utf-8")))}
    assert len(found) >= 3
    for section, document in found:
        assert section.lower().replace(" ", "-") in anchors(ROOT / "docs" / document), f"{document} has no {section!r}"


def test_the_program_still_says_what_troubleshooting_explains() -> None:
    text = (ROOT / "docs" / "admin" / "troubleshooting.md").read_text("utf-8")
    source = "\n".join(path.read_text("utf-8") for path in sorted((ROOT / "dfs").rglob("*.py")))
    named = set(re.findall(r"`([a-z]+(?:_[a-z]+)+)`", text))
    assert len(named) > 20
    assert not {name for name in named if name not in source}
