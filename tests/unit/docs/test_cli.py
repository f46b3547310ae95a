"""docs/reference/cli.md and the man page show the help of every verb, word for word. `make docs` writes them anew."""

from __future__ import annotations

import re
from pathlib import Path

import click

from dfs import __version__
from dfs.cli.group import cli
from dfs.cli.registry import VERBS

DOCUMENT = Path(__file__).parents[3] / "docs" / "reference" / "cli.md"
MAN_PAGE = DOCUMENT.parent / "dfs.1"
WIDTH = 98
MAN_WIDTH = 76  # what `man` leaves of a terminal
_BLOCK = re.compile(r"```text\n(Usage: dfs.*?)\n```", re.DOTALL)
_VERB = re.compile(r"Usage: dfs((?: [a-z][a-z-]*)+)")


def usage(*words: str, width: int = WIDTH) -> str:
    about = click.Context(
        cli, info_name="dfs", terminal_width=width, help_option_names=cli.context_settings["help_option_names"]
    )
    for word in words:
        assert isinstance(about.command, click.Group)
        command = about.command.get_command(about, word)
        assert command is not None, words
        about = click.Context(command, info_name=word, parent=about)
    return about.get_help().rstrip()


def verbs_of(block: str) -> list[tuple[str, ...]]:
    return [tuple(match.split()) for match in _VERB.findall(block)]


def every_verb() -> set[tuple[str, ...]]:
    found: set[tuple[str, ...]] = set()
    root = click.Context(cli)
    for name in VERBS:
        command = cli.get_command(root, name)
        found.add((name,))
        if isinstance(command, click.Group):
            found |= {(name, inner) for inner in command.list_commands(root)}
    return found


def written_anew(text: str) -> str:
    def block(match: re.Match[str]) -> str:
        usages = "\n\n".join(usage(*words) for words in verbs_of(match.group(1)))
        return f"```text\n{usages}\n```"

    return _BLOCK.sub(block, text)


def test_the_document_shows_every_verb_once_and_as_its_help_is() -> None:
    text = DOCUMENT.read_text("utf-8")
    assert text == written_anew(text), "run: make docs"
    shown = [words for match in _BLOCK.findall(text) for words in verbs_of(match)]
    assert sorted(shown) == sorted(every_verb())


def man_page() -> str:
    lines = [
        f'.TH DFS 1 "" "dfs {__version__}"',
        ".SH NAME\ndfs \\- a distributed file system",
        ".SH SYNOPSIS\n.B dfs\n.I VERB\n[OPTIONS] ...",
        ".SH DESCRIPTION",
        *verbatim(usage(width=MAN_WIDTH)),
        ".SH VERBS",
    ]
    for words in sorted(every_verb()):
        lines += [f".SS {roff(' '.join(words))}", *verbatim(usage(*words, width=MAN_WIDTH))]
    return "\n".join(lines) + "\n"


def verbatim(text: str) -> list[str]:
    return [".nf", *(f"\\&{roff(line)}" if line[:1] in (".", "'") else roff(line) for line in text.splitlines()), ".fi"]


def roff(text: str) -> str:
    return text.replace("\\", "\\e").replace("-", "\\-").replace("…", "...")


def test_the_man_page_is_that_of_these_verbs() -> None:
    assert MAN_PAGE.read_text("utf-8") == man_page(), "run: make docs"
    assert man_page().isascii(), "man complains of other characters where the locale is C"


if __name__ == "__main__":
    MAN_PAGE.write_text(man_page(), "utf-8")
    DOCUMENT.write_text(written_anew(DOCUMENT.read_text("utf-8")), "utf-8")
