"""The task pages, and the examples in their `console` blocks."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
_PATTERNS = ("README.md", "docs/tutorial.md", "docs/guide/*.md", "docs/admin/*.md")
PAGES = {page.stem.lower(): page for pattern in _PATTERNS for page in sorted(ROOT.glob(pattern))}
_BLOCK = re.compile(r"^ *```console\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_LINE = re.compile(r"(?:.*\\\n)*.*\n")  # with its continuation lines
_HERE_DOCUMENT = re.compile(r"""(?<!<)<< ?['"]?(\w+)""")


@dataclass(frozen=True)
class Example:
    command: str
    output: str

    @property
    def exit_code(self) -> int:
        stated = re.search(r"#.*\bexits with (\d+)", self.command)
        return int(stated[1]) if stated else 0


def examples_in(text: str) -> list[Example]:
    found = []
    for block in _BLOCK.findall(text):
        start, *examples = re.split(r"^\$ ", textwrap.dedent(block), flags=re.MULTILINE)
        assert not start, f"a console block must start with a command: {start!r}"
        for example in examples:
            end = _LINE.match(example).end()
            if opening := _HERE_DOCUMENT.search(example[:end]):
                closing = f"\n{opening[1]}\n"
                end = example.index(closing) + len(closing)
            found.append(Example(example[: end - 1], example[end:]))
    return found
