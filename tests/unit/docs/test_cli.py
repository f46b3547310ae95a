"""docs/reference/cli.md and the man page contain the current help of every command; `make docs` updates them."""

import re
from pathlib import Path

import click

from dfs import __version__
from dfs.cli.group import cli
from dfs.cli.registry import COMMANDS

DOCUMENT = Path(__file__).parents[3] / "docs" / "reference" / "cli.md"
MAN_PAGE = DOCUMENT.parent / "dfs.1"
WIDTH = 98
MAN_WIDTH = 76  # the text width of `man` in an 80-column terminal
_BLOCK = re.compile(r"```text\n(Usage: dfs.*?)\n```", re.DOTALL)
_USAGE = re.compile(r"Usage: dfs((?: [a-z][a-z0-9-]*)+)")

_HELP_OPTION = re.compile(r"^  (-h, )?--help +Show this message and exit\.\n", re.MULTILINE)
_SUBCOMMANDS_AND_EXAMPLES = re.compile(r"^Commands:\n.*(?=^See also:)", re.MULTILINE | re.DOTALL)


def usage(*words: str, width: int = WIDTH) -> str:
    about = click.Context(
        cli, info_name="dfs", terminal_width=width, help_option_names=cli.context_settings["help_option_names"]
    )
    for word in words:
        assert isinstance(about.command, click.Group)
        command = about.command.get_command(about, word)
        assert command is not None, words
        about = click.Context(command, info_name=word, parent=about)
    formatter = about.make_formatter()
    about.command.format_help(about, formatter)  # `get_help` would return only the overview on a terminal
    return formatter.getvalue().rstrip()


def usage_without_repetition(*words: str) -> str:
    """Omit the help option, which the page states once, and what a group repeats of the subcommands that follow it."""
    text = _HELP_OPTION.sub("", usage(*words)).replace("\nOptions:\n\n", "\n")
    return _SUBCOMMANDS_AND_EXAMPLES.sub("", text)


def commands_of(block: str) -> list[tuple[str, ...]]:
    return [tuple(match.split()) for match in _USAGE.findall(block)]


def every_command(group: click.Group = cli, *above: str) -> set[tuple[str, ...]]:
    found: set[tuple[str, ...]] = set()
    root = click.Context(cli)
    for name in group.list_commands(root) if above else COMMANDS:
        command = group.get_command(root, name)
        found.add((*above, name))
        if isinstance(command, click.Group):
            found |= every_command(command, *above, name)
    return found


def regenerated(text: str) -> str:
    def block(match: re.Match[str]) -> str:
        usages = "\n\n".join(usage_without_repetition(*words) for words in commands_of(match.group(1)))
        return f"```text\n{usages}\n```"

    return _BLOCK.sub(block, text)


def test_document_has_the_current_help_of_every_command_once() -> None:
    text = DOCUMENT.read_text("utf-8")
    assert text == regenerated(text), "run: make docs"
    shown = [words for match in _BLOCK.findall(text) for words in commands_of(match)]
    assert sorted(shown) == sorted(every_command())


def man_page() -> str:
    lines = [
        f'.TH DFS 1 "" "dfs {__version__}"',
        ".SH NAME\ndfs \\- a distributed file system",
        ".SH SYNOPSIS\n.B dfs\n.I COMMAND\n[OPTIONS] ...",
        ".SH DESCRIPTION",
        *verbatim(usage(width=MAN_WIDTH)),
        ".SH COMMANDS",
    ]
    for words in sorted(every_command()):
        lines += [f".SS {roff(' '.join(words))}", *verbatim(usage(*words, width=MAN_WIDTH))]
    return "\n".join(lines) + "\n"


def verbatim(text: str) -> list[str]:
    return [".nf", *(f"\\&{roff(line)}" if line[:1] in (".", "'") else roff(line) for line in text.splitlines()), ".fi"]


def roff(text: str) -> str:
    return text.replace("\\", "\\e").replace("-", "\\-").replace("…", "...")


def test_man_page_is_up_to_date() -> None:
    assert MAN_PAGE.read_text("utf-8") == man_page(), "run: make docs"
    assert man_page().isascii(), "man warns about non-ASCII characters in the C locale"


if __name__ == "__main__":
    MAN_PAGE.write_text(man_page(), "utf-8")
    DOCUMENT.write_text(regenerated(DOCUMENT.read_text("utf-8")), "utf-8")
