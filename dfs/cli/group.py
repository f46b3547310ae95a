"""The CLI framework: command classes, global options, alias resolution and top-level error handling.

Commands are imported lazily. `dfs.cli.registry` lists them, and `dfs.cli.exit_codes` defines the exit codes.
"""

import importlib
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NoReturn
lazy from difflib import get_close_matches

import click
lazy from click.shell_completion import CompletionItem

from dfs import __version__
from dfs.cli import exit_codes
from dfs.cli.context import Cli
from dfs.cli.operands import warn_of_stored_spellings
from dfs.cli.output import escape_controls
from dfs.cli.quantities import Seconds
from dfs.cli.registry import ADVICE, ALIASES, COMMANDS, HIDDEN, NEVER_SUGGESTED, SUBCOMMAND_ADVICE, require_system
from dfs.cli.windows_arguments import correct_arguments, local_argument
from dfs.errors import NotFound
from dfs.system.descriptors import open_file
lazy from dfs.cli.manual.examples import examples_of, topics_of
lazy from dfs.cli.manual.overview import OVERVIEW
lazy from dfs.cli.manual.topics import all_topics

SIMILARITY_MIN: Final = 0.6  # minimum similarity (1.0 = identical) for suggesting a command
SECTIONS_KEY: Final = "dfs.sections"  # in `Context.meta`: replaces the sections of the command list
_COUNT: Final = re.compile(r"-\d+")
_COUNTS: Final = (["-n"], ["--lines"], ["-c"], ["--bytes"])  # a `-5` after one of these is its value
_OPTIONS_WITH_VALUE: Final = ("--config", "--key-file", "--timeout")
_MINIO_FLAG: Final = re.compile(r"--?(quiet|json|anonymous|compat|(C|S|config-dir|certs-dir)=.*)")
_MINIO_OPTION_WITH_VALUE: Final = re.compile(r"--?(C|S|config-dir|certs-dir)")
EXAMPLES: Final = """\
\b
Examples:
  dfs up                        start a cluster on this machine
  dfs put -r photos /           upload a directory
  dfs ls -lh /photos            list it
  dfs get /photos/cat.jpg .     download a file
  dfs status                    show the cluster's health
  dfs help topics               list the guides
"""

pass_cli = click.make_pass_decorator(Cli, ensure=True)


# --- shared options


def _store_in_context(ctx: click.Context, parameter: click.Parameter, value: Any) -> None:
    """Store an option's value in the `Cli` attribute of the same name."""
    if value is not None:
        value = local_argument(value) if isinstance(parameter.type, click.Path) else value
        setattr(ctx.ensure_object(Cli), parameter.name or "", value)


def global_options(*, hidden: bool) -> list[click.Parameter]:
    """Return the options that are accepted both before and after the command name."""

    def option(*names: str, **attributes: Any) -> click.Option:
        return click.Option(names, callback=_store_in_context, expose_value=False, hidden=hidden, **attributes)

    of_config = "The cluster.ini to use (default: DFS_CONFIG, then ./cluster.ini, then your settings)."
    of_key = "The access key to use (default: DFS_KEY_FILE, then the key of `dfs login`)."
    of_timeout = "Timeout for a request or a stalled transfer (default 30)."
    seconds = Seconds(0, 86400, min_open=True)
    return [
        option("--config", type=click.Path(dir_okay=False), metavar="FILE", help=of_config),
        option("--key-file", type=click.Path(dir_okay=False), metavar="FILE", help=of_key),
        option("--timeout", "timeout_s", type=seconds, metavar="SECONDS", help=of_timeout),
        option("--debug", is_flag=True, default=None, help="Show the traceback of an error."),
    ]


def json_option[F: Callable[..., Any]](function: F) -> F:
    """Add --json; its parameter `as_json` is also true if the `output` setting is json."""

    def is_wanted(ctx: click.Context, _parameter: click.Parameter, value: bool) -> bool:
        return ctx.ensure_object(Cli).wants_json(value)

    return click.option("--json", "as_json", is_flag=True, callback=is_wanted, help="Print JSON.")(function)


def stale_option[F: Callable[..., Any]](function: F) -> F:
    """Add --stale, which lets a read-only command accept stale metadata."""
    text = "Accept metadata up to SECONDS old; works without a leader."
    option = partial(click.option, type=Seconds(0, 86400), metavar="SECONDS", help=text)
    return option("--stale", "stale_s", callback=_store_in_context, expose_value=False)(function)


def human_option[F: Callable[..., Any]](function: F) -> F:
    return click.option("-h", "--human", is_flag=True, help="Print human-readable sizes, such as 1.5K or 12M.")(
        function
    )


# --- commands


class UsageErrorWithHint(click.UsageError):
    """A usage error whose message already says what to type."""


class Command(click.Command):
    """A command that accepts the global options; with `count_option`, `-5` means `<count_option> 5`."""

    def __init__(self, *args: Any, count_option: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._count_option = count_option
        self.params.extend(global_options(hidden=True))

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        """Record the command name for error messages before parsing the options."""
        if parent is not None:
            parent.ensure_object(Cli).command = f"{_full_name(parent)} {info_name}".lstrip()
        return super().make_context(info_name, args, parent, **extra)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Expand `-5` arguments that precede `--`, then parse normally."""
        if self._count_option:
            end = args.index("--") if "--" in args else len(args)
            args = [
                f"{self._count_option}{argument[1:]}"
                if index < end and _COUNT.fullmatch(argument) and args[index - 1 : index] not in _COUNTS
                else argument
                for index, argument in enumerate(args)
            ]
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> None:
        """Run the command, unless this operating system cannot. It fails if it has recorded any failure."""
        require_system(_full_name(ctx))
        correct_arguments(ctx)
        cli = ctx.ensure_object(Cli)
        cli.failures = exit_codes.Failures(cli.command, debug=cli.debug)
        try:
            super().invoke(ctx)
            cli.failures.finish()
        except (NotFound, click.exceptions.Exit) as error:
            if isinstance(error, NotFound) or error.exit_code == exit_codes.EXIT_NOT_FOUND:
                warn_of_stored_spellings(ctx)
            raise

    def get_short_help_str(self, limit: int = 0) -> str:  # noqa: ARG002
        """Return the whole first sentence of the help, which click would truncate to `limit`."""
        return self.short_help or re.split(r"(?<=[^.]\.) ", " ".join((self.help or "").split()), maxsplit=1)[0]

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """End the help with examples and topics. They are not wrapped, so that they can be copied."""
        super().format_epilog(ctx, formatter)
        name = _full_name(ctx)
        with formatter.section("Examples"):
            for purpose, line in examples_of(name).items():
                formatter.write(f"  # {purpose}\n  {line}\n")
        formatter.write(f"\nSee also: {', '.join(f'`dfs help {topic}`' for topic in topics_of(name))}\n")


def _full_name(ctx: click.Context) -> str:
    """Return the name of a context's command, such as `trash ls`, even if an alias was typed."""
    return f"{_full_name(ctx.parent)} {ctx.command.name}".lstrip() if ctx.parent else ""


def command(name: str, *, cls: type[Command] = Command, **attributes: Any) -> Callable[[Callable[..., Any]], Command]:
    """Return a decorator that declares a command. Only `--help` is reserved, since `-h` may mean human sizes."""
    return click.command(name, cls=cls, **attributes)


class SubcommandGroup(Command, click.Group):
    """A command with subcommands, such as `dfs trash ls`.

    Without a subcommand, it runs `default` or shows its help.
    """

    def __init__(self, *args: Any, default: str = "", **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._default = default

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert the default subcommand or --help if no subcommand is given, except during shell completion."""
        if not ctx.resilient_parsing and "--help" not in args[:1] and not self._names_command(args):
            if self._default:
                args = [self._default, *args]
            elif not args:
                args = ["--help"]
        return super().parse_args(ctx, args)

    def _names_command(self, args: list[str]) -> bool:
        """Whether the first argument after the global options is a subcommand name, valid or not."""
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

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the subcommand, or fail with suggestions of similar names."""
        if self.get_command(ctx, args[0]) is None and not ctx.resilient_parsing and not args[0].startswith("-"):
            hint = (
                SUBCOMMAND_ADVICE.get(f"{_full_name(ctx)} {args[0]}")
                or suggestion(args[0], self.list_commands(ctx), 0.5)
                or f"see `dfs {_full_name(ctx)} --help`"
            )
            raise UsageErrorWithHint(f"unknown command {args[0]!r}; {hint}", ctx)
        return super().resolve_command(ctx, args)


def suggestion(word: str, names: Iterable[str], similarity: float) -> str:
    """Return a "did you mean" hint with the commands that resemble `word`, or an empty string."""
    by_lower = {name.lower(): name for name in names if name not in NEVER_SUGGESTED}
    close = [by_lower[match] for match in get_close_matches(word.lower(), list(by_lower), n=3, cutoff=similarity)]
    return f"did you mean {' or '.join(close)}?" if close else ""


# --- the top-level group


class _StdoutClosed(Exception):
    """The reader closed stdout, as in `dfs cat big | head`; the command exits silently."""


class MainGroup(click.Group):
    """The top-level `dfs` group: loads commands lazily, and accepts aliases and `hdfs dfs -ls` style dashes."""

    def list_commands(self, _ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, _ctx: click.Context, cmd_name: str) -> click.Command | None:
        entry = COMMANDS.get(cmd_name) or HIDDEN.get(cmd_name)
        if entry is None:
            return None
        command: click.Command = getattr(importlib.import_module(entry.module), entry.attribute)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, *rest = args
        if name[:1] == "-" and is_command(name[1:]):
            name = name[1:]
        if name in ALIASES:
            name, *extra = ALIASES[name]
            rest = [*extra, *rest]
        command = self.get_command(ctx, name)
        if command is not None:
            return name, command, rest
        if ctx.resilient_parsing:
            return None, None, rest
        raise UsageErrorWithHint(_unknown_command(name), ctx)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Strip the leading dash from a command name, which click would otherwise parse as an option."""
        args = _with_server_first(args)
        is_value = False
        for index, argument in enumerate(args):
            if not is_value and not argument.startswith("--"):
                if argument.startswith("-") and is_command(argument[1:]):
                    args = [*args[:index], argument[1:], *args[index + 1 :]]
                break
            is_value = not is_value and argument in _OPTIONS_WITH_VALUE
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            for name in filter(is_command, args):
                _, command, _ = self.resolve_command(ctx, [name])
                if command is not None and any(error.option_name in option.opts for option in command.params):
                    corrected = f"dfs {name} {error.option_name}"
                    raise UsageErrorWithHint(
                        f"{error.option_name} must come after the command; did you mean {corrected}?", ctx
                    ) from None
            raise

    def get_help(self, ctx: click.Context) -> str:
        """Return one screen on a terminal, and otherwise the full help, which scripts parse."""
        return OVERVIEW if sys.stdout.isatty() else super().get_help(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by section from the registry, without importing them."""
        sections: dict[str, list[str]] = {}
        for name, entry in COMMANDS.items():
            sections.setdefault(entry.section, []).append(name)
        for title, names in ctx.meta.get(SECTIONS_KEY, sections).items():
            with formatter.section(title):
                formatter.write_dl([(name, COMMANDS[name].help) for name in names])
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), text) for code, text in exit_codes.EXIT_CODES])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete command names from the registry, without importing them."""
        found = [
            CompletionItem(name, help=entry.help) for name, entry in COMMANDS.items() if name.startswith(incomplete)
        ]
        if not found and incomplete:
            found = [CompletionItem(name) for name in ALIASES if name.startswith(incomplete)]
        return [*found, *click.Command.shell_complete(self, ctx, incomplete)]

    # Intercept BrokenPipeError, which click would turn into exit code 1.

    def make_context(self, *args: Any, **extra: Any) -> click.Context:
        """Parse the arguments; `--help` writes its output during this step."""
        try:
            return super().make_context(*args, **extra)
        except BrokenPipeError:
            raise _StdoutClosed from None

    def invoke(self, ctx: click.Context) -> Any:
        try:
            result = super().invoke(ctx)
            sys.stdout.flush()
        except BrokenPipeError:
            raise _StdoutClosed from None
        return result

    def main(  # type: ignore[override]
        self, args: Sequence[str] | None = None, prog_name: str | None = None, **extra: Any
    ) -> NoReturn:
        """Run a command line and exit with its code; only `SystemExit` propagates."""
        cli: Cli = extra.setdefault("obj", None) or Cli()
        extra.update(obj=cli, standalone_mode=False)
        given = list(sys.argv[1:] if args is None else args)
        try:
            code = super().main(given or ["--help"], prog_name or "dfs", **extra)
            sys.exit(code if isinstance(code, int) else exit_codes.EXIT_OK)
        except SystemExit:
            raise
        except BaseException as error:  # noqa: BLE001 - top-level handler: report every error as one line
            sys.exit(_fail(cli, error))
        finally:
            cli.close()


def _with_server_first(args: list[str]) -> list[str]:
    """Turn MinIO's `[minio] [OPTIONS] server ...` into `server [OPTIONS] ...`. Its image accepts both commands."""
    start = end = 1 if args[:1] == ["minio"] else 0
    while end < len(args):
        if _MINIO_FLAG.fullmatch(args[end]):
            end += 1
        elif _MINIO_OPTION_WITH_VALUE.fullmatch(args[end]):
            end += 2
        elif args[end] == "server":
            return ["server", *args[start:end], *args[end + 1 :]]
        else:
            break
    return args


def _unknown_command(name: str) -> str:
    """Return the message for an unknown command, with advice, the topic of that name, or similar commands."""
    is_topic = name in all_topics()
    see = f"see `dfs help {name}`" if is_topic else "see `dfs --help`"
    if advice := ADVICE.get(name.lower()):
        return f"unknown command {name!r}: {advice} ({see})"
    hint = "" if is_topic else suggestion(name, (*COMMANDS, *ALIASES, *HIDDEN), SIMILARITY_MIN)
    return f"unknown command {name!r}; {hint or see}"


def is_command(name: str) -> bool:
    return name in COMMANDS or name in ALIASES or name in HIDDEN


def _fail(cli: Cli, error: BaseException) -> int:
    """Report the error that ended the command and return the exit code."""
    if isinstance(error, _StdoutClosed | BrokenPipeError):
        _silence_stdout()
        return exit_codes.EXIT_BROKEN_PIPE
    try:
        sys.stdout.flush()  # print pending output before the error line, not at interpreter exit
    except OSError, ValueError:
        _silence_stdout()
    if cli.debug and not isinstance(error, click.Abort):
        traceback.print_exception(error)
    text, code = _message_and_code(cli, error)
    exit_codes.report(cli.command, text)
    return code


def _message_and_code(cli: Cli, error: BaseException) -> tuple[str, int]:
    """Return the message and the exit code for an error."""
    if isinstance(error, click.Abort | KeyboardInterrupt):
        return "interrupted", exit_codes.EXIT_INTERRUPTED
    if isinstance(error, click.UsageError):
        text = escape_controls(error.format_message().replace(":\n\t", ": ").replace("\n\t", " ").rstrip("."))
        if not isinstance(error, UsageErrorWithHint) and "--help" not in text:  # click may suggest it itself
            text += f" (see `dfs {cli.command} --help`)" if cli.command else " (see `dfs --help`)"
        return text, exit_codes.EXIT_USAGE
    if isinstance(error, click.ClickException):
        return escape_controls(error.format_message()), error.exit_code
    if isinstance(error, UnicodeEncodeError):  # an argument contained bytes that are not valid UTF-8
        word = f"{error.object!r:.200}"
        return escape_controls(f"{word} is not UTF-8; the cluster accepts only UTF-8 text"), exit_codes.EXIT_USAGE
    text, code = exit_codes.describe(error), exit_codes.exit_code_of(error)
    hint = ""
    if code == exit_codes.EXIT_UNREACHABLE:
        hint = cli.system_cluster_hint()
    elif code in (exit_codes.EXIT_REFUSED, exit_codes.EXIT_CONFIG):
        hint = cli.local_config_hint()
    if hint and hint == cli.local_config_hint():  # the likely cause goes before advice such as `dfs up`
        text = f"{escape_controls(hint)}; {text}"
    elif hint:
        text += f"; {hint}"
    if isinstance(error, exit_codes.EXPECTED):
        return text, code
    return f"a bug in dfs: {type(error).__name__}: {text}; report it with the output of --debug", code


def _silence_stdout() -> None:
    """Redirect stdout to /dev/null, so that the interpreter's final flush does not fail on the closed pipe."""
    try:
        descriptor = open_file(os.devnull, os.O_WRONLY)
        os.dup2(descriptor, sys.stdout.fileno())
        os.close(descriptor)
    except OSError, ValueError:
        pass  # stdout is not a file or is already closed, so there is nothing to flush


cli = MainGroup(
    name="dfs",
    help="dfs: a distributed file system. Run `dfs COMMAND --help` for help on a command.",
    epilog=EXAMPLES,
    params=global_options(hidden=False),
    # -h means --help unless a command defines it.
    context_settings={"max_content_width": 110, "help_option_names": ["--help", "-h"]},
)
click.version_option(__version__, prog_name="dfs", message="%(prog)s %(version)s", help="Print the version.")(cli)
