"""The `chaos` command: inject bounded faults into a cluster and check its guarantees."""

import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import CommandError, confirm
from dfs.cli.group import Command, SubcommandGroup, json_option, pass_cli
from dfs.cli.quantities import Count, Duration
from dfs.errors import LocalError
lazy from dfs.admin.chaos import report, session
lazy from dfs.admin.chaos import report as reports
lazy from dfs.admin.chaos.nodes import Commands
lazy from dfs.admin.chaos.scenario import KINDS
lazy from dfs.admin.chaos.session import RunOptions, plan, undo_unfinished

EXIT_REFUSED: Final = 2  # the run was refused before any fault, or was inconclusive
DURATION_S_MAX: Final = 3600.0
OUTAGE_S_MAX: Final = 120.0


@click.group("chaos", cls=SubcommandGroup)
def chaos_command() -> None:
    """Inject bounded faults into a cluster and check that its guarantees hold."""


def _scenario_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that define the fault scenario."""
    for option in reversed(
        (
            click.option("--throw-away", is_flag=True, help="Run on a temporary cluster and delete it afterwards."),
            click.option(
                "--for",
                "duration_s",
                type=Duration(),
                default=60.0,
                metavar="TIME",
                help="Duration of the run (default 60s).",
            ),
            click.option("--seed", type=Count(0), help="Seed for the fault schedule (default: random)."),
            click.option(
                "--fault",
                "faults",
                multiple=True,
                metavar="KIND",
                help="Inject only this kind of fault, such as kill-leader (repeatable; default: all available).",
            ),
            click.option(
                "--outage-min",
                type=Duration(),
                default=1.0,
                metavar="TIME",
                help="Shortest duration of a fault (default 1s).",
            ),
            click.option(
                "--outage-max",
                type=Duration(),
                default=5.0,
                metavar="TIME",
                help="Longest duration of a fault (default 5s).",
            ),
            click.option(
                "--servers-down",
                type=click.IntRange(1, 16),
                default=1,
                help="Maximum number of chunk servers down at the same time (default 1).",
            ),
            click.option("--node", "names", multiple=True, metavar="NAME", help="Target only this node (repeatable)."),
            click.option(
                "--pid",
                "pids",
                multiple=True,
                metavar="NAME=PID",
                help="Process ID of a local daemon that may be paused.",
            ),
            click.option("--systemd", is_flag=True, help="Target the local dfs-master@ and dfs-chunk@ systemd units."),
            click.option(
                "--stop-command",
                default="",
                metavar="COMMAND",
                help="Command that stops a daemon, such as 'ssh {host} …{name}'.",
            ),
            click.option("--start-command", default="", metavar="COMMAND", help="Command that starts a daemon."),
            click.option(
                "--kill-command", default="", metavar="COMMAND", help="Command that kills a daemon to simulate a crash."
            ),
            click.option("--pause-command", default="", metavar="COMMAND", help="Command that pauses a daemon."),
            click.option(
                "--resume-command", default="", metavar="COMMAND", help="Command that resumes a paused daemon."
            ),
        )
    ):
        function = option(function)
    return function


# --- plan, run


@chaos_command.command("plan", cls=Command)
@_scenario_options
@json_option
@pass_cli
def chaos_plan(cli: Cli, /, as_json: bool, **options: Any) -> None:
    """Print the faults that `dfs chaos run` would inject, without injecting them.

    The plan lists times, targets, signals and commands. It names the current leader; a real run targets whichever
    master is the leader at the time of the fault. Exits with 2 if the run would be refused.
    """
    found = plan(_scenario(cli, options))
    if as_json:
        output.print_json(found.as_json())
    else:
        for text in found.lines():
            output.message(text)
    if found.refusals:
        raise click.exceptions.Exit(EXIT_REFUSED)


@chaos_command.command("run", cls=Command)
@_scenario_options
@click.option("--dry-run", is_flag=True, help="Same as `dfs chaos plan`.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--report", "directory", type=click.Path(file_okay=False), metavar="DIR", help="Write the report to DIR.")
@json_option
@pass_cli
def chaos_run(cli: Cli, /, as_json: bool, dry_run: bool, yes: bool, directory: str | None, **options: Any) -> None:
    """Inject faults under a test workload, let the cluster recover, and check the results.

    The run kills, pauses and restarts the daemons started by `dfs up` on this machine, or those reachable through
    --pid, --systemd or the command options. At most one master and --servers-down chunk servers are down at a time. The
    workload uses its own directory and never touches your files.

    The run starts only on a healthy cluster. It stops and reverts all faults immediately on Ctrl-C, on SIGTERM, or if
    anything fails that it did not target. If the run itself is killed, use `dfs chaos undo`.

    On a --throw-away cluster, the run also wipes disks, and fills them if you are allowed to mount file systems.

    Exit codes: 0 all guarantees held, 1 a guarantee was violated, 2 refused or inconclusive.
    """
    run_options = _scenario(cli, options)
    if dry_run:
        click.get_current_context().invoke(chaos_plan, as_json=as_json, **options)
        return

    def say(text: str) -> None:
        if as_json:
            output.notice(output.escape_controls(text))
        else:
            _print([text])

    found = session.plan(run_options)
    if found.refusals:
        raise CommandError("refused: " + "; ".join(found.refusals), EXIT_REFUSED)
    if not (yes or options["throw_away"]):
        confirm("Inject these faults?", map(output.escape_controls, found.summary()), "`dfs chaos plan`", EXIT_REFUSED)
    report, written = session.run(run_options, found, Path(directory) if directory else None, say)
    if as_json:
        output.print_json({"outcome": report.outcome, "report": str(written)})
    else:
        _print(reports.lines(report))
        output.message(f"report: {written}")
    raise click.exceptions.Exit(reports.exit_code(report))


def _print(lines: Iterable[str]) -> None:
    for text in lines:
        output.message(output.escape_controls(text))


def _scenario(cli: Cli, options: dict[str, Any]) -> RunOptions:
    unknown = [kind for kind in options["faults"] if kind not in KINDS]
    if unknown:
        raise click.UsageError(f"unknown fault {unknown[0]!r}; valid faults: {', '.join(KINDS)}")
    outage_s = (options["outage_min"], options["outage_max"])
    if not 0 < outage_s[0] <= outage_s[1] <= OUTAGE_S_MAX:
        raise click.UsageError(f"outage durations must satisfy 0 < --outage-min <= --outage-max <= {OUTAGE_S_MAX:g} s")
    if not 0 < options["duration_s"] <= DURATION_S_MAX:
        raise click.UsageError(f"--for must be greater than 0 and at most {DURATION_S_MAX:g} s")
    others = ("names", "pids", "systemd", "stop_command", "start_command", "kill_command", "pause_command")
    if options["throw_away"] and any(options[key] for key in (*others, "resume_command")):
        raise click.UsageError(
            "--throw-away starts its own daemons and cannot be combined with options that select daemons"
        )
    return RunOptions(
        config=None if options["throw_away"] else cli.cluster_config(),
        duration_s=options["duration_s"],
        seed=options["seed"],
        kinds=tuple(KINDS[kind] for kind in options["faults"]),
        outage_s=outage_s,
        servers_max=options["servers_down"],
        names=options["names"],
        pids=tuple(map(_pid, options["pids"])),
        has_systemd=options["systemd"],
        commands=Commands(*(options[f"{key}_command"] for key in ("stop", "start", "kill", "pause", "resume"))),
        timeout_s=cli.timeout_s or cli.settings.timeout_s,
    )


def _pid(text: str) -> tuple[str, int]:
    name, _, pid = text.partition("=")
    if not name or not pid.isdecimal():
        raise click.UsageError(f"--pid expects NAME=PID, such as m1=1234, not {text!r}")
    return name, int(pid)


# --- undo, report


@chaos_command.command("undo", cls=Command)
@click.option("--list", "is_list", is_flag=True, help="Only list what would be undone.")
@json_option
def chaos_undo(is_list: bool, as_json: bool) -> None:
    """Clean up after your killed chaos runs: restart or resume daemons and remove test data.

    A run normally cleans up after itself. This command is needed only after SIGKILL or a machine crash, and is
    idempotent. Exits with 1 if a step fails; that step stays recorded for the next attempt.
    """
    found = undo_unfinished(is_list=is_list)
    if as_json:
        output.print_json(
            [{"run": one.run_id, "undone": one.undone, "failed": one.failed, "is_alive": one.is_alive} for one in found]
        )
    else:
        for one in found:
            _print(one.lines(is_list=is_list))
        if not found:
            output.message("nothing is left to undo")
    if any(one.failed for one in found):
        raise LocalError("some steps could not be undone; fix the errors above, then run `dfs chaos undo` again")


@chaos_command.command("report", cls=Command)
@click.argument("directory", metavar="DIRECTORY", type=click.Path(file_okay=False))
@json_option
def chaos_report(directory: str, as_json: bool) -> None:
    """Print the report saved in the local DIRECTORY and redraw its timeline.

    The exit code is that of the original run.
    """
    found = report.load(Path(directory))
    written = report.write_pictures(Path(directory), found)
    if as_json:
        sys.stdout.write((Path(directory) / report.JSON).read_text(encoding="utf-8"))
    else:
        _print(report.lines(found))
        output.message(f"picture: {', '.join(map(str, written))}")
    raise click.exceptions.Exit(report.exit_code(found))
