"""The verbs `completion`, `help` and `version`."""

from __future__ import annotations

import platform
from typing import ClassVar, Final

import click
from click.shell_completion import BashComplete, CompletionItem, ShellComplete, get_completion_class

from dfs import __version__
from dfs.cli import output
from dfs.cli.group import verb

COMPLETE_VARIABLE: Final = "_DFS_COMPLETE"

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
    """With a script of our own: click's puts a space after a directory and splits names at spaces."""

    source_template: ClassVar[str] = _BASH

    @staticmethod
    def _check_version() -> None:
        """Any bash since 4.4 will do; the check would cost a process per completion."""


@verb("completion")
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion_verb(ctx: click.Context, shell: str) -> None:
    """Print the completion script of SHELL. A line in the file that your shell reads first makes it work:

    \b
    ~/.bashrc                   eval "$(dfs completion bash)"
    ~/.zshrc, after compinit    eval "$(dfs completion zsh)"
    ~/.config/fish/config.fish  dfs completion fish | source
    """
    kind: type[ShellComplete] | None = _Bash if shell == "bash" else get_completion_class(shell)
    if kind is None:
        raise click.UsageError(f"there is no completion for {shell!r}")
    click.echo(kind(ctx.find_root().command, {}, "dfs", COMPLETE_VARIABLE).source())


def _complete(ctx: click.Context, _parameter: click.Parameter, incomplete: str) -> list[CompletionItem]:
    """Complete the verb, or the inner verb of the one that stands before."""
    about: click.Command | None = ctx.find_root().command
    for name in ctx.params.get("names") or ():
        about = about.get_command(ctx, name) if isinstance(about, click.Group) else None
    verbs = about.list_commands(ctx) if isinstance(about, click.Group) else []
    return [CompletionItem(name) for name in verbs if name.startswith(incomplete)]


@verb("help")
@click.argument("names", nargs=-1, metavar="[VERB]...", shell_complete=_complete)
@click.pass_context
def help_verb(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Show help about VERB (`help trash`, `help trash empty`), or the list of all verbs."""
    about = ctx.find_root()
    for name in names:
        if not isinstance(about.command, click.Group):
            see = f"see `dfs {about.info_name} --help`"
            raise click.UsageError(f"{about.info_name!r} has no verbs of its own; {see}", ctx)
        found, command, _ = about.command.resolve_command(about, [name])
        if command is not None:
            about = click.Context(command, info_name=found, parent=about)
    click.echo(about.get_help())


@verb("version")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def version_verb(as_json: bool) -> None:
    """Print the version of dfs and of the Python that runs it."""
    if as_json:
        output.print_json({"version": __version__, "python": platform.python_version()})
    else:
        output.line(f"dfs {__version__} (Python {platform.python_version()})")
