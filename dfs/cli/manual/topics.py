"""The pages under docs/ as help topics: their names, titles, sections and keywords.

A task page is named after its file (`undo`), and any other page after its directory and file (`reference/mount`).
"""

import re
import tomllib
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from dfs.system import presence

_PACKAGE: Final = Path(__file__).resolve().parents[2]
# The wheel has the pages inside the package (see pyproject.toml). An editable install reads those of the repository.
DOCS: Final = _PACKAGE / "docs" if presence.is_dir(_PACKAGE / "docs") else _PACKAGE.parent / "docs"

# The title of each part of the manual, and the patterns of its pages.
TASK_PARTS: Final = {
    "Getting started": ("tutorial.md", "concepts.md"),
    "Using a cluster": ("guide/*.md",),
    "Administration": ("admin/*.md",),
}
PARTS: Final = {**TASK_PARTS, "Reference": ("reference/*.md",), "Internals": ("internals/*.md",)}
# The arguments of `dfs help` that list topics, and the parts that each one lists.
LISTINGS: Final = {"topics": tuple(TASK_PARTS), "reference": ("Reference",), "internals": ("Internals",)}
PAGE_KEY: Final = "page"  # in keywords.toml, stands for the introduction of a page

_IGNORED_WORDS: Final = frozenset({"", "a", "an", "dfs", "my", "the"})
_CODE_OR_HEADING: Final = re.compile(r"^```(?s:.*?)^```$|^(#+) (.+)$", re.MULTILINE)


def anchor(heading: str) -> str:
    """Return the anchor by which Markdown links refer to a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


class Section(NamedTuple):
    """A section of a page. `text` is its Markdown, including the heading and the subsections."""

    heading: str
    text: str

    def introduction(self) -> str:
        """Return the text without the subsections."""
        starts = [match.start() for match in _CODE_OR_HEADING.finditer(self.text) if match[1]]
        return self.text[: starts[1]] if len(starts) > 1 else self.text


class Topic(NamedTuple):
    """One page of the manual."""

    name: str
    part: str
    path: Path

    def text(self) -> str:
        return self.path.read_text("utf-8")

    def title(self) -> str:
        return self.text().partition("\n")[0].removeprefix("# ")

    def sections(self) -> list[Section]:
        """Return the sections of all levels. The first is the whole page."""
        text = self.text()
        headings = [match for match in _CODE_OR_HEADING.finditer(text) if match[1]]
        sections = []
        for index, heading in enumerate(headings):
            ends = (later.start() for later in headings[index + 1 :] if len(later[1]) <= len(heading[1]))
            sections.append(Section(heading[2], text[heading.start() : next(ends, None)]))
        return sections

    def search(self, words: Sequence[str]) -> list[Section]:
        """Return the section whose heading or anchor is `words`, or else those whose heading has all of them.

        A word may be abbreviated. The subsections of a match are not returned separately.
        """
        wanted, sections = anchor(" ".join(words)), self.sections()
        if not (keywords := _significant(wanted)):
            return []
        if exact := [section for section in sections if anchor(section.heading) == wanted]:
            return exact[:1]
        found: list[Section] = []
        for section in sections[1:]:
            is_match = all(f"-{word}" in f"-{anchor(section.heading)}" for word in keywords)
            if is_match and not (found and section.text in found[-1].text):
                found.append(section)
        return found


def all_topics() -> dict[str, Topic]:
    """Return the topics by name, in the order of the manual."""
    topics = (
        Topic(path.stem if part in TASK_PARTS else f"{path.parent.name}/{path.stem}", part, path)
        for part, patterns in PARTS.items()
        for pattern in patterns
        for path in sorted(DOCS.glob(pattern))
    )
    return {topic.name: topic for topic in topics}


def find_topic(name: str) -> Topic | None:
    """Return the first topic whose path ends in `name`, so that `limits` and `docs/admin/backup.md` work too."""
    end = f"/{name.removesuffix('.md')}.md"
    return next((topic for topic in all_topics().values() if topic.path.as_posix().endswith(end)), None)


@cache
def all_keywords() -> dict[tuple[str, str], list[str]]:
    """Return the phrases of keywords.toml by their table and key, such as `("servers", "add-a-disk")`."""
    tables = tomllib.loads(Path(__file__).with_name("keywords.toml").read_text("utf-8"))
    return {
        (name, key): [" ".join(phrase.split()) for phrase in phrases.split(",")]
        for name, table in tables.items()
        for key, phrases in table.items()
    }


def find_tasks(words: Sequence[str]) -> list[tuple[Topic, Section]]:
    """Return the sections of task pages that have `words` as a keyword, or in their heading.

    Exact headings take precedence, and so do the guides over the tutorial, whose steps depend on each other.
    """
    tasks, query = {name: it for name, it in all_topics().items() if it.part in TASK_PARTS}, " ".join(words)
    by_heading = [(topic, section) for topic in tasks.values() for section in topic.search(words)]
    wanted = _significant(query)
    if not by_heading and len(wanted) < 2:
        return []  # one keyword, such as "broken", is too ambiguous; the search lists the alternatives
    found = [
        (tasks[name], section)
        for (name, key), phrases in all_keywords().items()
        if name in tasks and wanted in map(_significant, phrases)
        for section in tasks[name].sections()
        if anchor(section.heading) == key
    ]
    found += [it for it in by_heading if it not in found]
    exact = [(topic, it) for topic, it in found if anchor(it.heading) == anchor(query)]
    return exact or [(topic, it) for topic, it in found if topic.name != "tutorial"] or found


def _significant(text: str) -> list[str]:
    return [word for word in anchor(text).split("-") if word not in _IGNORED_WORDS]
