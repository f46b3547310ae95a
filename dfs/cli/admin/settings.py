"""The commands `admin settings save` and `admin settings apply`."""

import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_FAILED, EXIT_REFUSED, EXPECTED, CommandError, confirm, describe, is_fatal, report
from dfs.cli.group import Command, SubcommandGroup, json_option, pass_cli
from dfs.cli.transfer.targets import check_target, is_stdout
from dfs.client.local_files import is_special, replacing
from dfs.errors import LocalError
from dfs.rules.formatting import count_text
from dfs.system import presence
from dfs.system.files import PRIVATE_MODE, make_directory
lazy from dfs.admin.site_settings.document import FILE_SIZE_MAX, decode, encode
lazy from dfs.admin.site_settings.plan import KEY, KEY_FILE, Action, Consent, Step, make_plan
lazy from dfs.admin.site_settings.site import Applier, observe, read_settings


@click.group("settings", cls=SubcommandGroup)
def admin_settings() -> None:
    """Save the cluster's settings to a file, or apply such a file.

    The settings are the access keys with their grants, quotas, snapshot schedules, erasure policies, versioning and S3
    bucket settings. Both commands need the cluster secret.
    """


@admin_settings.command("save", cls=Command)
@click.argument("file", required=False, default="-", type=click.Path(dir_okay=False))
@click.option("-f", "--force", is_flag=True, help="Overwrite FILE if it exists.")
@pass_cli
def settings_save(cli: Cli, file: str, force: bool) -> None:
    """Save the settings to FILE as JSON. FILE defaults to `-` (stdout).

    The file contains no secret, and changes only when the settings do.
    """
    if is_stdout(file):
        sys.stdout.buffer.write(encode(read_settings(cli.client)))
        return
    check_target(cli, path := Path(file))
    if not force and presence.exists(path) and not is_special(path):
        raise LocalError(f"{file!r} exists; add -f to replace it")
    settings = read_settings(cli.client)
    with replacing(path, PRIVATE_MODE) as stream:
        stream.write(encode(settings))
    keys, directories = len(settings.keys), count_text(len(settings.directories), "directory", "directories")
    output.message(
        f"saved {count_text(keys, 'access key')} and the settings of {directories} to {output.display(file)}"
    )


@admin_settings.command("apply", cls=Command)
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option(
    "--key-dir",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Write each key's file to DIR/NAME.key, unless that exists. Required to create keys.",
)
@click.option("--allow-public", is_flag=True, help="Also apply bucket policies, which allow anonymous access.")
@click.option(
    "--recreate-revoked", is_flag=True, help="Also create the keys and grants that were ended here, but not in FILE."
)
@click.option("--plan", "is_plan", is_flag=True, help="Only show the plan.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option
@pass_cli
def settings_apply(
    cli: Cli,
    file: str,
    key_dir: Path | None,
    allow_public: bool,
    recreate_revoked: bool,
    is_plan: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Show how the cluster differs from the settings in FILE, and apply them after confirmation.

    Keys get new secrets. No setting is removed, an existing key only gains grants, and no directory is created. If a
    setting is blocked or fails, the others are applied and the exit code is 1. It is safe to run the command again.
    """
    with click.open_file(file, "rb") as stream:
        saved = decode(stream.read(FILE_SIZE_MAX + 1), file)
    target = observe(cli.client, saved, key_dir, cli.client_config())
    steps = make_plan(saved, target, Consent(public=allow_public, revoked_keys=recreate_revoked))
    changes, errors = [step for step in steps if step.is_change], dict[tuple[str, str], str]()
    if not as_json:
        output.messages(_plan_lines(steps))
        sys.stdout.flush()
    if changes and not is_plan:
        if key_dir is None and any(step.kind == KEY for step in changes):
            raise click.UsageError("new keys get new secrets; add --key-dir DIR for their key files")
        if not yes:
            shows_plan = as_json or not sys.stdout.isatty()
            confirm("Apply this plan?", _plan_lines(steps) if shows_plan else (), "the plan", EXIT_REFUSED)
        if key_dir is not None and any(step.kind == KEY_FILE for step in changes):
            _prepare_key_dir(key_dir)
        errors = _apply(cli, Applier(cli.client, target, key_dir), changes)
        if not as_json:
            output.message(f"applied {len(changes) - len(errors)} of {count_text(len(changes), 'change')}")
    left = len(errors) + sum(step.action is Action.BLOCKED for step in steps)
    if as_json:
        fields = "action kind name description notes"
        rows = [{**output.fields(step, fields), "error": errors.get((step.kind, step.name))} for step in steps]
        output.print_json({"is_plan": is_plan, "is_complete": not left, "steps": rows})
    if left:
        verb = "cannot be applied" if is_plan else "not applied"
        raise CommandError(f"{count_text(left, 'setting')} {verb}; correct the causes, and run it again", EXIT_FAILED)


def _plan_lines(steps: Sequence[Step]) -> Iterator[str]:
    for step in steps:
        if step.action != "unchanged":
            description = output.escape_controls(step.description)
            yield f"{step.action:<7}  {step.kind:<10} {output.display(step.name)}: {description}"
            yield from (f"{'':22}{output.escape_controls(note)}" for note in step.notes)
    counts = Counter(step.action for step in steps)
    yield f"plan: {', '.join(f'{count} {action}' for action, count in sorted(counts.items())) or 'no settings'}"


def _prepare_key_dir(key_dir: Path) -> None:
    """Fail before any key is created if its file cannot be written."""
    try:
        make_directory(key_dir)
        tempfile.TemporaryFile(dir=key_dir).close()
    except OSError as error:
        raise LocalError(f"key files cannot be written to {key_dir}: {error.strerror}; nothing was changed") from None


def _apply(cli: Cli, applier: Applier, changes: Sequence[Step]) -> dict[tuple[str, str], str]:
    """Perform the changes, and return the errors by the kind and name of their step."""
    errors = {}
    for step in changes:
        try:
            applier.apply(step)
        except EXPECTED as error:
            if is_fatal(error):
                raise
            errors[step.kind, step.name] = describe(error)
            report(cli.command, f"{step.kind} {output.escape_controls(step.name)}: {describe(error)}")
    return errors
