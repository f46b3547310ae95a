"""The commands `completion`, `help` and `version`."""

import os
import platform
import shutil
import sys
from collections.abc import Sequence
from typing import ClassVar, Final

import click
from click.shell_completion import BashComplete, CompletionItem, ShellComplete, get_completion_class

from dfs import __version__
from dfs.cli import output
from dfs.cli.group import SECTIONS_KEY, SIMILARITY_MIN, UsageErrorWithHint, command, is_command, suggestion
from dfs.cli.manual.topics import LISTINGS, TASK_PARTS, Topic, all_topics, anchor, find_tasks, find_topic
from dfs.cli.registry import ADVICE, COMMANDS, GROUPS
lazy from dfs.cli.manual.render import render
lazy from dfs.cli.manual.search import search

COMPLETE_VARIABLE: Final = "_DFS_COMPLETE"
PIPE_WIDTH: Final = 80
WIDTH_MAX: Final = 100  # longer lines of prose are hard to read

_MIRROR_ALIAS: Final = """\
`dfs mirror` itself is an alias of `dfs sync`, which copies a directory between
this machine and the cluster; see `dfs help sync`."""

_BASH: Final = """\
%(complete_func)s() {
    local IFS=$'\\n' response completion type value
    response=$(env COMP_WORDS="${COMP_WORDS[*]}" COMP_CWORD=$COMP_CWORD %(complete_var)s=bash_complete $1 2>/dev/null)
    COMPREPLY=()
    for completion in $response; do
        type=${completion%%%%,*}
        value=${completion#*,}
        case $type in
            dir) compopt -o dirnames ;;
            file) compopt -o default ;;
            plain)
                [[ $value == */ ]] && compopt -o nospace
                COMPREPLY+=("$(printf %%q "$value")")
                ;;
        esac
    done
    return 0
}

complete -o nosort -F %(complete_func)s %(prog_name)s
"""


class _Bash(BashComplete):
    """Bash completion with a custom script; click's adds a space after directories and splits names at spaces."""

    source_template: ClassVar[str] = _BASH

    @staticmethod
    def _check_version() -> None:
        """Skip the version check, which spawns a process per completion; bash 4.4 or later works."""


@command("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion_command(ctx: click.Context, shell: str) -> None:
    """Print the completion script for SHELL. To enable it, add the matching line to your shell's startup file:

    \b
    ~/.bashrc                   eval "$(dfs completion bash)"
    ~/.zshrc, after compinit    eval "$(dfs completion zsh)"
    ~/.config/fish/config.fish  dfs completion fish | source
    """
    kind: type[ShellComplete] | None = _Bash if shell == "bash" else get_completion_class(shell)
    if kind is None:
        raise click.UsageError(f"completion is not available for {shell!r}")
    click.echo(kind(ctx.find_root().command, {}, "dfs", COMPLETE_VARIABLE).source())


def _complete(ctx: click.Context, _parameter: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete a command or a topic, or else a subcommand or a section of the preceding one."""
    names = ctx.params.get("names") or ()
    about: click.Command | None = ctx.find_root().command
    for name in names:
        about = about.get_command(ctx, name) if isinstance(about, click.Group) else None
    found = about.list_commands(ctx) if isinstance(about, click.Group) else []
    if not names:
        found += [*LISTINGS, *all_topics()]
    elif about is None and len(names) == 1 and (topic := find_topic(names[0])):
        found = [anchor(section.heading) for section in topic.sections()[1:]]
    return [CompletionItem(name) for name in found if name.startswith(incomplete)]


@command("help", context_settings={"ignore_unknown_options": True})  # a question may name an option
@click.argument("names", nargs=-1, metavar="[COMMAND... | TOPIC [SECTION] | WORDS]", shell_complete=_complete)
@click.option("--all", "lists_all", is_flag=True, help="List all commands, global options, exit codes and guides.")
@click.pass_context
def help_command(ctx: click.Context, names: tuple[str, ...], lists_all: bool) -> None:
    """Show the help of COMMAND or the page of the manual about TOPIC, or search both for WORDS.

    Without arguments, list the everyday commands on a terminal, and all commands in a pipe. SECTION is one or more
    words of a heading. WORDS can be a plain question. If they name one task, its steps are shown; otherwise the best
    matches are listed. On a terminal, a long page is shown with $PAGER (default: less).
    """
    root = ctx.find_root()
    if lists_all and not names:
        root.meta[SECTIONS_KEY] = GROUPS
        formatter = root.make_formatter()
        root.command.format_help(root, formatter)
        _page(f"{formatter.getvalue()}\n{_listing(root, LISTINGS['topics'])}")
        return
    try:
        _show_by_name(root, names)
    except click.UsageError:  # a task may begin with the name of a command or topic, as in "mount at boot"
        if len(names) == 1 and names[0].startswith("-"):
            raise click.NoSuchOption(names[0]) from None
        if not (text := _task_text(names) or _search_text(names)):
            raise
        _page(text)


def _show_by_name(root: click.Context, names: tuple[str, ...]) -> None:
    """Show a command's help, a listing or a topic; raise `UsageError` if there is none."""
    if names == ("mirror",):
        click.echo(f"{_command_help(root, ('snapshot', 'pull'))}\n\n{_MIRROR_ALIAS}")
    elif not names or is_command(names[0].removeprefix("-")):
        click.echo(_command_help(root, names))
    elif len(names) == 1 and names[0] in LISTINGS:
        _page(_listing(root, LISTINGS[names[0]]))
    elif topic := find_topic(names[0]):
        _page(_topic_text(topic, names[1:]))
    else:
        raise UsageErrorWithHint(f"unknown command or topic {' '.join(names)!r}; {_hint(names)}")


def _command_help(about: click.Context, names: Sequence[str]) -> str:
    for name in names:
        if not isinstance(about.command, click.Group):
            raise click.UsageError(f"{about.info_name!r} has no subcommands; see `{about.command_path} --help`")
        found, command, _ = about.command.resolve_command(about, [name])
        if command is not None:
            about = click.Context(command, info_name=found, parent=about)
    return about.get_help()


def _listing(ctx: click.Context, parts: Sequence[str]) -> str:
    """Return the names and titles of the topics in `parts`."""
    formatter, topics = ctx.make_formatter(), all_topics().values()
    formatter.write_text("Read a topic with `dfs help TOPIC`, or one task: `dfs help replace a disk`.")
    for part in parts:
        with formatter.section(part):
            formatter.write_dl([(topic.name, topic.title()) for topic in topics if topic.part == part])
    others = [f"`dfs help {name}`" for name, listed in LISTINGS.items() if listed != parts]
    return f"{formatter.getvalue()}\nMore topics: {', '.join(others)}"


def _topic_text(topic: Topic, words: Sequence[str]) -> str:
    """Return the sections that `words` select, or else the page. A task page begins with its headings."""
    if words:
        if not (sections := topic.search(words)):
            raise UsageErrorWithHint(f"{topic.name} has no section {' '.join(words)!r}; see `dfs help {topic.name}`")
        return _rendered("\n".join(section.text for section in sections), topic)
    page = _rendered(topic.text(), topic)
    if topic.part not in TASK_PARTS:
        return page
    headings = "".join(f"  {section.heading}\n" for section in topic.sections() if section.text.startswith("## "))
    return f"Sections (`dfs help {topic.name} WORDS` shows those that match):\n{headings}\n{page}"


def _task_text(words: Sequence[str]) -> str:
    """Return the only section that `words` select, a list of several, or an empty string."""
    found = find_tasks(words)
    if len(found) > 1:
        commands = (f"  dfs help {topic.name} {anchor(section.heading)}" for topic, section in found)
        return "\n".join(["Several sections match:", *commands])
    if not found:
        return ""
    topic, section = found[0]
    return f"{_rendered(section.text, topic)}\n\nSee also: `dfs help {topic.name}`"


def _search_text(words: Sequence[str]) -> str:
    """Return the commands that show the best matches, or an empty string."""
    if " ".join(words).lower() in ADVICE or not (results := search(words)):
        return ""
    lines = (f"  dfs help {arguments}  # {summary}".removesuffix("  # ") for arguments, summary in results)
    return "\n".join(["Best matches:", *lines])


def _rendered(markdown: str, topic: Topic) -> str:
    columns = shutil.get_terminal_size().columns if sys.stdout.isatty() else PIPE_WIDTH
    return render(markdown, topic, min(columns, WIDTH_MAX))


def _hint(words: Sequence[str]) -> str:
    """Return advice, or names that are similar to a single word."""
    first, *others = " ".join(words).split() or [""]
    names = () if others else (*COMMANDS, *LISTINGS, *all_topics())
    hint = ADVICE.get(first.lower()) or suggestion(first, names, SIMILARITY_MIN)
    return f"{hint} (see `dfs help topics`)" if hint else "see `dfs help topics`"


def _page(text: str) -> None:
    """Print `text`, with a pager if it does not fit the terminal."""
    if os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        text = click.unstyle(text)
    if sys.stdout.isatty() and len(text.splitlines()) >= shutil.get_terminal_size().lines:
        click.echo_via_pager(text)
    else:
        click.echo(text)


@command("version")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def version_command(as_json: bool) -> None:
    """Print the versions of dfs and Python."""
    if as_json:
        output.print_json({"version": __version__, "python": platform.python_version()})
    else:
        output.line(f"dfs {__version__} (Python {platform.python_version()})")
