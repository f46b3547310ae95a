"""How verbs are declared, found and run: global options, names and aliases, and the last line of defence.

A verb is imported when it is used. `dfs.cli.registry` has the table of verbs, `dfs.cli.exit_codes` that of exit codes.
"""

from __future__ import annotations

import importlib
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeVar

import click

from dfs import __version__
from dfs.cli import exit_codes
from dfs.cli.context import Cli
from dfs.cli.output import escape_controls
from dfs.cli.quantities import Seconds
from dfs.cli.registry import ADVICE, ALIASES, HIDDEN, NEVER_SUGGESTED, VERBS

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

F = TypeVar("F", bound=Callable[..., Any])

LIKENESS: Final = 0.6  # of a word and the verb that may be meant, 1.0 for equal ones
NO_ALIASES: Final[Mapping[str, str]] = {}
_COUNT: Final = re.compile(r"-\d+")
_COUNTS: Final = (["-n"], ["--lines"], ["-c"], ["--bytes"])  # what follows these is their value
_OPTIONS_WITH_VALUE: Final = ("--config", "--timeout")
EXAMPLES: Final = """\
\b
Examples:
  dfs up                        start a cluster on this machine
  dfs put -r photos /           store a directory
  dfs ls -lh /photos            look at it
  dfs get /photos/cat.jpg .     fetch a file
  dfs status                    see how the cluster is
"""

pass_cli = click.make_pass_decorator(Cli, ensure=True)


# --- options that many verbs have


def _keep(ctx: click.Context, parameter: click.Parameter, value: Any) -> None:
    """Note an option in the attribute of `Cli` that has its name."""
    if value is not None:
        setattr(ctx.ensure_object(Cli), parameter.name or "", value)


def global_options(*, hidden: bool) -> list[click.Parameter]:
    """Return the options that are understood before and after the verb."""

    def option(*names: str, **attributes: Any) -> click.Option:
        return click.Option(names, callback=_keep, expose_value=False, hidden=hidden, **attributes)

    of_config = "The cluster.ini to use (else DFS_CONFIG, ./cluster.ini, the settings)."
    of_timeout = "How long one call may take, and a transfer may stand still (default 30)."
    seconds = Seconds(0, 86400, min_open=True)
    return [
        option("--config", type=click.Path(dir_okay=False), metavar="FILE", help=of_config),
        option("--timeout", "timeout_s", type=seconds, metavar="SECONDS", help=of_timeout),
        option("--debug", is_flag=True, default=None, help="Show the traceback of an error."),
    ]


def json_option(function: F) -> F:
    """Add --json; its parameter `as_json` is also true when the user's settings want JSON."""

    def is_wanted(ctx: click.Context, _parameter: click.Parameter, value: bool) -> bool:
        return ctx.ensure_object(Cli).wants_json(value)

    return click.option("--json", "as_json", is_flag=True, callback=is_wanted, help="Print JSON.")(function)


def stale_option(function: F) -> F:
    """Let a reading verb be content with an older answer."""
    text = "Names may be so old: any master answers that can prove it, also while none leads."
    option = partial(click.option, type=Seconds(0, 86400), metavar="SECONDS", help=text)
    return option("--stale", "stale_s", callback=_keep, expose_value=False)(function)


def human_option(function: F) -> F:
    return click.option("-h", "--human", is_flag=True, help="Sizes as 1.5K, 12M, 3.4G.")(function)


# --- verbs


class Verb(click.Command):
    """A command that knows the global options; with `count_option` it takes `-5` for `<count_option> 5`."""

    def __init__(self, *args: Any, count_option: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._count_option = count_option
        self.params.extend(global_options(hidden=True))

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Note the verb for error lines before its options are looked at."""
        if parent is not None:
            prefix = f"{parent.info_name} " if parent.parent is not None else ""
            parent.ensure_object(Cli).verb = f"{prefix}{info_name}"
        return super().make_context(info_name, args, parent, **extra)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Replace `-5` before a `--`, then parse as ever."""
        if self._count_option:
            end = args.index("--") if "--" in args else len(args)
            args = [
                f"{self._count_option}{argument[1:]}"
                if index < end and _COUNT.fullmatch(argument) and args[index - 1 : index] not in _COUNTS
                else argument
                for index, argument in enumerate(args)
            ]
        return super().parse_args(ctx, args)


def verb(name: str, *, cls: type[Verb] = Verb, **attributes: Any) -> Callable[[Callable[..., Any]], Verb]:
    """Declare a verb (decorator); help is `--help` only, since `-h` means human sizes."""
    return click.command(name, cls=cls, **attributes)


class Subverbs(Verb, click.Group):
    """A verb with verbs of its own: `dfs trash ls`. Called alone it runs the one named `default`, or shows its help.

    `aliases`: other names of inner verbs, which no help lists.
    """

    def __init__(self, *args: Any, default: str = "", aliases: Mapping[str, str] = NO_ALIASES, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._default = default
        self._aliases = aliases

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Put the default verb, or --help, where no verb is named; completion wants to see the line as it is."""
        if not ctx.resilient_parsing and "--help" not in args[:1] and not self._names_verb(args):
            if self._default:
                args = [self._default, *args]
            elif not args:
                args = ["--help"]
        return super().parse_args(ctx, args)

    def _names_verb(self, args: list[str]) -> bool:
        """Whether a verb, known or not, comes after nothing but global options."""
        rest = iter(args)
        for argument in rest:
            if not argument.startswith("-"):
                return True
            name, _, value = argument.partition("=")
            if name in _OPTIONS_WITH_VALUE:
                if not value:
                    next(rest, None)
            elif name != "--debug":
                return False
        return False

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, self._aliases.get(cmd_name, cmd_name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the inner verb, or say which ones come close."""
        if self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing and not args[0].startswith("-"):
            hint = _hint(args[0], self.list_commands(ctx), 0.5) or f"see `dfs {ctx.info_name} --help`"
            raise click.UsageError(f"there is no verb {args[0]!r}; {hint}", ctx)
        return super().resolve_command(ctx, args)


def _hint(word: str, names: Iterable[str], likeness: float) -> str:
    """Ask whether one of the verbs that resemble a word was meant; "" when none does."""
    from difflib import get_close_matches

    by_lower = {name.lower(): name for name in names if name not in NEVER_SUGGESTED}
    close = [by_lower[match] for match in get_close_matches(word.lower(), list(by_lower), n=3, cutoff=likeness)]
    return f"did you mean {' or '.join(close)}?" if close else ""


# --- the program


class _ReaderGone(Exception):
    """Whoever read our output closed the pipe (`dfs cat big | head`): no error, but the end."""


class VerbGroup(click.Group):
    """The verbs of `dfs`, loaded lazily; understands aliases and the leading dash of `hdfs dfs -ls`."""

    def list_commands(self, _ctx: click.Context) -> list[str]:
        return list(VERBS)

    def get_command(self, _ctx: click.Context, cmd_name: str) -> click.Command | None:
        entry = VERBS.get(cmd_name) or HIDDEN.get(cmd_name)
        if entry is None:
            return None
        command: click.Command = getattr(importlib.import_module(entry.module), entry.attribute)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, *rest = args
        if name[:1] == "-" and _is_verb(name[1:]):
            name = name[1:]
        if name in ALIASES:
            name, *extra = ALIASES[name]
            rest = [*extra, *rest]
        command = self.get_command(ctx, name)
        if command is not None:
            return name, command, rest
        if ctx.resilient_parsing:
            return None, None, rest
        if (advice := ADVICE.get(name.lower())) is not None:
            raise click.UsageError(f"there is no verb {name!r}: {advice}", ctx)
        hint = _hint(name, (*VERBS, *ALIASES, *HIDDEN), LIKENESS) or "see `dfs --help`"
        raise click.UsageError(f"there is no verb {name!r}; {hint}", ctx)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Let a verb with a leading dash pass where click would look for an option."""
        is_value = False
        for index, argument in enumerate(args):
            if not is_value and not argument.startswith("--"):
                if argument.startswith("-") and _is_verb(argument[1:]):
                    args = [*args[:index], argument[1:], *args[index + 1 :]]
                break
            is_value = not is_value and argument in _OPTIONS_WITH_VALUE
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            for name in filter(_is_verb, args):
                _, command, _ = self.resolve_command(ctx, [name])
                if command is not None and any(error.option_name in option.opts for option in command.params):
                    way = f"dfs {name} {error.option_name}"
                    raise click.UsageError(
                        f"{error.option_name} goes after the verb; did you mean {way}?", ctx
                    ) from None
            raise

    def format_commands(self, _ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the verbs by section, from the table alone."""
        for title in dict.fromkeys(entry.section for entry in VERBS.values()):
            with formatter.section(title):
                formatter.write_dl([(name, entry.help) for name, entry in VERBS.items() if entry.section == title])
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), text) for code, text in exit_codes.EXIT_CODES])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete verbs from the table, without importing them."""
        from click.shell_completion import CompletionItem

        found = [CompletionItem(name, help=entry.help) for name, entry in VERBS.items() if name.startswith(incomplete)]
        if not found and incomplete:
            found = [CompletionItem(name) for name in ALIASES if name.startswith(incomplete)]
        return [*found, *click.Command.shell_complete(self, ctx, incomplete)]

    # A closed pipe is kept out of click's hands, which would make it exit code 1.

    def make_context(self, *args: Any, **extra: Any) -> click.Context:
        """Parse; `--help` prints already here."""
        try:
            return super().make_context(*args, **extra)
        except BrokenPipeError:
            raise _ReaderGone from None

    def invoke(self, ctx: click.Context) -> Any:
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except BrokenPipeError:
            raise _ReaderGone from None
        return result

    def main(  # type: ignore[override]
        self, args: Sequence[str] | None = None, prog_name: str | None = None, **extra: Any
    ) -> NoReturn:
        """Run a command line and exit with its code; no exception leaves here."""
        cli: Cli = extra.setdefault("obj", None) or Cli()
        extra.update(obj=cli, standalone_mode=False)
        given = list(sys.argv[1:] if args is None else args)
        try:
            code = super().main(given or ["--help"], prog_name or "dfs", **extra)
            sys.exit(code if isinstance(code, int) else exit_codes.EXIT_OK)
        except SystemExit:
            raise
        except BaseException as error:  # noqa: BLE001 - the last line of defence: everything ends as a line and a code
            sys.exit(_fail(cli, error))
        finally:
            cli.close()


def _is_verb(name: str) -> bool:
    return name in VERBS or name in ALIASES or name in HIDDEN


def _fail(cli: Cli, error: BaseException) -> int:
    """Report an error that ended the verb; return the exit code."""
    if isinstance(error, _ReaderGone | BrokenPipeError):
        _silence_stdout()
        return exit_codes.EXIT_BROKEN_PIPE
    try:
        sys.stdout.flush()  # what was printed before the error line; nothing may be left for the interpreter's end
    except (OSError, ValueError):
        _silence_stdout()
    if cli.debug and not isinstance(error, click.Abort):
        traceback.print_exception(error)
    text, code = _judged(cli, error)
    exit_codes.report(cli.verb, text)
    return code


def _judged(cli: Cli, error: BaseException) -> tuple[str, int]:
    """Return the line about an error, and the exit code."""
    if isinstance(error, click.Abort | KeyboardInterrupt):
        return "interrupted", exit_codes.EXIT_INTERRUPTED
    if isinstance(error, click.UsageError):
        text = escape_controls(error.format_message().replace(":\n\t", ": ").replace("\n\t", " ").rstrip("."))
        if "--help" not in text and "did you mean" not in text:
            text += f" (see `dfs {cli.verb} --help`)" if cli.verb else " (see `dfs --help`)"
        return text, exit_codes.EXIT_USAGE
    if isinstance(error, click.ClickException):
        return escape_controls(error.format_message()), error.exit_code
    if isinstance(error, UnicodeEncodeError):  # of a byte in an argument that Python could not read as text
        word = f"{error.object!r:.200}"
        return escape_controls(f"{word} is not UTF-8; what the cluster is told must be"), exit_codes.EXIT_USAGE
    text, code = exit_codes.describe(error), exit_codes.exit_code_of(error)
    hint = ""
    if code == exit_codes.EXIT_UNREACHABLE:
        hint = cli.way_to_own_cluster()
    elif code in (exit_codes.EXIT_REFUSED, exit_codes.EXIT_CONFIG):
        hint = cli.way_out_of_folder()
    text += f"; {hint}" if hint else ""
    if isinstance(error, exit_codes.EXPECTED):
        return text, code
    return f"a bug in dfs: {type(error).__name__}: {text}; report it with the output of --debug", code


def _silence_stdout() -> None:
    """Point stdout to nowhere, so that the interpreter's last flush does not complain about the closed pipe."""
    try:
        descriptor = os.open(os.devnull, os.O_WRONLY)
        os.dup2(descriptor, sys.stdout.fileno())
        os.close(descriptor)
    except (OSError, ValueError):
        pass  # stdout is not a file, or is closed already: nothing will be flushed


cli = VerbGroup(
    name="dfs",
    help="dfs: a distributed file system. `dfs VERB --help` explains a verb.",
    epilog=EXAMPLES,
    params=global_options(hidden=False),
    context_settings={"max_content_width": 110, "help_option_names": ["--help", "-h"]},  # -h where it is nothing else
)
click.version_option(__version__, prog_name="dfs", message="%(prog)s %(version)s", help="Print the version.")(cli)
