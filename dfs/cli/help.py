"""The commands `completion`, `help` and `version`."""

from __future__ import annotations

import platform
from typing import ClassVar, Final

import click
from click.shell_completion import BashComplete, CompletionItem, ShellComplete, get_completion_class

from dfs import __version__
from dfs.cli import output
from dfs.cli.group import command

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
    """Complete a command name, or a subcommand of the preceding command."""
    about: click.Command | None = ctx.find_root().command
    for name in ctx.params.get("names") or ():
        about = about.get_command(ctx, name) if isinstance(about, click.Group) else None
    commands = about.list_commands(ctx) if isinstance(about, click.Group) else []
    return [CompletionItem(name) for name in commands if name.startswith(incomplete)]


@command("help")
@click.argument("names", nargs=-1, metavar="[COMMAND]...", shell_complete=_complete)
@click.pass_context
def help_command(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Show help for COMMAND (`help trash`, `help trash empty`), or list all commands."""
    about = ctx.find_root()
    for name in names:
        if not isinstance(about.command, click.Group):
            see = f"see `dfs {about.info_name} --help`"
            raise click.UsageError(f"{about.info_name!r} has no subcommands; {see}", ctx)
        found, command, _ = about.command.resolve_command(about, [name])
        if command is not None:
            about = click.Context(command, info_name=found, parent=about)
    click.echo(about.get_help())


@command("version")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def version_command(as_json: bool) -> None:
    """Print the versions of dfs and Python."""
    if as_json:
        output.print_json({"version": __version__, "python": platform.python_version()})
    else:
        output.line(f"dfs {__version__} (Python {platform.python_version()})")
