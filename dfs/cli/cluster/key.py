"""The command `key`, which creates, lists, rotates and revokes access keys, and changes their grants."""

import contextlib
import os
import secrets
import sys
import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from dfs import paths
from dfs.admin.health_collector import check_keys_are_usable
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import describe, report
from dfs.cli.grants import grants_text
from dfs.cli.group import Command, SubcommandGroup, json_option, pass_cli
from dfs.cli.operands import REMOTE, REMOTE_DIRECTORY
from dfs.cli.owners import group_number, user_number
from dfs.client.api.keys import parse_rights
from dfs.documents import key_json, s3_credentials_json
from dfs.errors import ConfigError, DfsError, InvalidArgument, LocalError, NotFound, TargetExists
from dfs.net.messages import KeyRecord, KeyRights, KeyState
from dfs.net.parts import TIME_MS_MAX, FileStatus
from dfs.net.security.access_key import KEY_ID_SIZE
from dfs.rules import acl
from dfs.rules.addresses import host_of, is_loopback
from dfs.rules.formatting import names_text, rough_duration, shell_quote
from dfs.rules.quantities import parse_expiry
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.system import presence
lazy from dfs.health.checks.buckets import why_inactive
lazy from dfs.s3.setting_survey import settings_of_keys

AHEAD_SHOWN_MS: Final = 5_000  # a smaller difference between the clocks may be message delay


class Expiry(click.ParamType):  # type: ignore[type-arg]
    """A duration from now, an ISO 8601 date or time, or `never`, as milliseconds since 1970 (0: never)."""

    name = "when"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            return parse_expiry(str(value), SYSTEM_CLOCK.wall_ms(), TIME_MS_MAX)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _rights(_ctx: click.Context, _param: click.Parameter, value: str | None) -> list[str] | None:
    try:
        return None if value is None else parse_rights(value).names
    except InvalidArgument as error:
        raise click.BadParameter(error.message) from None


def _owner(_ctx: click.Context, _param: click.Parameter, value: str | None) -> tuple[int, int] | None:
    if value is None:
        return None
    user, _, group = value.partition(":")
    uid, login_gid = user_number(user)
    gid = group_number(group) if group else login_gid
    if gid is None:
        raise click.BadParameter("a numeric user needs a group; use UID:GID")
    return uid, gid


def _groups(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> list[int] | None:
    return [group_number(value) for value in values if value] if values else None


_rights_option: Final = partial(
    click.option,
    "--rights",
    callback=_rights,
    metavar="RIGHTS",
    help="Comma-separated: read (contents), list (names), append (add without replacing), write (any change),"
    " govern (override governance locks and legal holds).",
)
_expires_option: Final = click.option(
    "--expires",
    "expires_ms",
    type=Expiry(),
    metavar="WHEN",
    help="Expiry: a duration such as 12h or 90d, a local date or time such as 2030-01-31, or never.",
)
_output_option: Final = click.option(
    "-o", "--output", "file", metavar="FILE", help="Write the key file to FILE with mode 0600, instead of to stdout."
)
_force_option: Final = click.option("-f", "--force", is_flag=True, help="Replace FILE if it exists.")


@click.group("key", cls=SubcommandGroup, default="ls")
def key_command() -> None:
    """Manage access keys, which give a user rights on directories.

    These commands need the cluster secret. A user needs only the key file: `dfs login FILE`.
    """


@key_command.command("create", cls=Command)
@click.argument("name")
@click.option("--path", "directory", required=True, type=REMOTE, help="The key's directory; created if missing.")
@_rights_option(required=True)
@_expires_option
@click.option("--owner", callback=_owner, metavar="USER[:GROUP]", help="The owner of all entries that the key creates.")
@_output_option
@_force_option
@click.option("--env", "as_env", is_flag=True, help="Print the S3 credentials as shell commands, not the key file.")
@json_option
@pass_cli
def key_create(
    cli: Cli,
    name: str,
    directory: str,
    rights: list[str],
    expires_ms: int | None,
    owner: tuple[int, int] | None,
    file: str | None,
    force: bool,
    as_env: bool,
    as_json: bool,
) -> None:
    """Create the access key NAME and output its key file, which contains the secret.

    If the key file cannot be written, the key is revoked. --json also prints the key's S3 credentials.
    """
    target, path = _checked_target(file, force=force), cli.resolve(directory)
    check_keys_are_usable(cli.client, cli.client_config())
    keys, key_id = cli.client.keys, secrets.token_bytes(KEY_ID_SIZE)
    try:
        key = keys.create(name, path, rights, expires_ms=expires_ms or 0, owner=owner, key_id=key_id)
    except (DfsError, KeyboardInterrupt) as error:
        if not isinstance(error, DfsError) or error.may_have_happened:
            _undo_create(cli, name, key_id)
        raise
    try:
        _save(cli, key, target, force=force, as_json=as_json and not as_env, as_env=as_env)
    except BaseException:
        _undo_create(cli, name, key_id)
        raise
    if not as_env:
        _report(key, "created", target, as_json=as_json)


def _undo_create(cli: Cli, name: str, key_id: bytes) -> None:
    """Revoke a key whose secret nobody has received, if it exists."""
    try:
        with contextlib.suppress(NotFound):
            cli.client.keys.revoke(name, key_id=key_id)
    except DfsError:
        output.notice(f"dfs: key: {name} may exist without a key file; run: dfs key revoke {shell_quote(name)}")


@key_command.command("grant", cls=Command)
@click.argument("name")
@click.argument("directory", type=REMOTE_DIRECTORY, metavar="PATH")
@_rights_option()
@click.option(
    "--group",
    "groups",
    multiple=True,
    callback=_groups,
    metavar="GROUP",
    help="A supplementary group of the key's owner; repeatable, and '' for none. Default: unchanged, or for a new"
    " grant the group of a setgid directory.",
)
@click.option("--remove", is_flag=True, help="End the grant for PATH, with the key's transfers and locks there.")
@json_option
@pass_cli
def key_grant(
    cli: Cli, name: str, directory: str, rights: list[str] | None, groups: list[int] | None, remove: bool, as_json: bool
) -> None:
    """Give the key NAME rights on the directory PATH, or change or remove them. The key file stays valid.

    PATH is created if it is missing. Where grants nest, their rights add up. The directories above the grants show the
    key only the names that lead to them. A key has from 1 to 256 grants.
    """
    if remove == (rights is not None):
        raise click.UsageError("specify either --rights or --remove")
    if remove and groups is not None:
        raise click.UsageError("--group cannot be combined with --remove")
    keys, path = cli.client.keys, cli.resolve(directory)
    key = keys.remove_grant(name, path) if rights is None else keys.grant(name, path, rights, groups=groups)
    if remove and (outer := key.grants.root_of(path)):
        cli.warn_once(f"the grant for {output.display(outer)} still covers {output.display(path)}")
    if not remove and key.owner and _is_shut_out(key, cli.client.stat(path)):
        cli.warn_once(
            f"the owner and mode of {output.display(path)} deny these rights on a mount; share the directory with "
            "`dfs chown :GROUP` and `dfs chmod 2770`, and grant it with --group GROUP"
        )
    for setting in _bucket_settings(cli, {key.key_id}, is_active=False, below=path):
        output.notice(f"dfs: key grant: {setting} depended on this grant")
    if as_json:
        output.print_json(key_json(key))
    else:
        output.message(f"access key {key.name} has: {grants_text(key)}")


def _is_shut_out(key: KeyRecord, directory: FileStatus) -> bool:
    """Whether the mode of a granted directory denies the key's owner what the grant permits. An ACL may permit it."""
    if key.owner is None or key.owner[0] in (0, directory.uid) or acl.ACCESS in dict(directory.xattrs):
        return False
    is_member = directory.gid in (key.owner[1], *key.grants.groups)
    needed = 0o7 if key.grants.rights_at(directory.path) & KeyRights.APPEND else 0o5
    return bool(needed & ~(directory.mode >> 3 if is_member else directory.mode))


@key_command.command("rotate", cls=Command)
@click.argument("name")
@_expires_option
@_output_option
@_force_option
@json_option
@pass_cli
def key_rotate(cli: Cli, name: str, expires_ms: int | None, file: str | None, force: bool, as_json: bool) -> None:
    """Replace the secret of the key NAME and output the new key file. The old secret stops working at once.

    The grants and, without --expires, the expiry time stay the same. This also enables a key that an import or a
    restore from backup has disabled. --json also prints the key's S3 credentials.

    An S3 secret that you chose for the key stops working too; restart the gateways with a new one. The bucket policies
    and lifecycle rules that the key has set stay in effect, so revoke a stolen key instead of rotating it.
    """
    target = _checked_target(file, force=force)
    key = cli.client.keys.rotate(name, expires_ms=expires_ms)
    try:
        _save(cli, key, target, force=force, as_json=as_json)
    except (DfsError, OSError) as error:
        raise LocalError(f"{describe(error)}; the old secret is already invalid, so rotate the key again") from None
    _report(key, "rotated", target, as_json=as_json)
    if target is not None and not as_json:
        output.message("if you chose an S3 secret for this key, restart the gateways with a new one")
    for setting in _bucket_settings(cli, {key.key_id}, is_active=True):
        output.notice(f"dfs: key rotate: {setting} stays in effect; to end it, revoke the key")


@key_command.command("enable", cls=Command)
@click.argument("names", nargs=-1, required=True)
@json_option
@pass_cli
def key_enable(cli: Cli, names: tuple[str, ...], as_json: bool) -> None:
    """Enable keys that a restore, an import or a rollback has disabled, with their secrets unchanged.

    The restored metadata lacks later revocations and rotations, so review each key first. Revoke a key that was revoked
    since, and rotate one that was rotated since: enabling it would make its old secret valid again.
    """
    keys = []
    try:
        for name in names:
            with cli.failures.catch():
                keys.append(cli.client.keys.enable(name))
        if keys:
            for setting in _bucket_settings(cli, {key.key_id for key in keys}, is_active=True):
                output.notice(f"dfs: key enable: {setting} is in effect")
            cli.client.keys.wait_for_servers()
    finally:  # an error does not undo the keys that are already enabled
        if not as_json:
            output.messages(f"enabled access key {key.name}" for key in keys)
        elif keys or cli.failures.count:
            output.print_json_array(map(key_json, keys))


def _bucket_settings(
    cli: Cli, key_ids: set[bytes], *, is_active: bool | None = None, below: str = paths.ROOT
) -> list[str]:
    """Describe the bucket settings that act as these keys. An error is ignored, because the keys have changed."""
    subjects = {"policy": "public access to", "lifecycle": "the expiry of objects in"}
    with contextlib.suppress(DfsError):
        return [
            f"{subjects[it.kind]} {output.display(it.bucket)}"
            for it in settings_of_keys(cli.client, key_ids)
            if is_active in (None, not why_inactive(it)) and paths.is_below(it.bucket, below)
        ]
    return []


@key_command.command("revoke", cls=Command)
@click.argument("name")
@json_option
@pass_cli
def key_revoke(cli: Cli, name: str, as_json: bool) -> None:
    """Invalidate the key NAME permanently, close its connections and release its locks. Its files are kept."""
    key = cli.client.keys.revoke(name)
    for setting in _bucket_settings(cli, {key.key_id}):
        output.notice(f"dfs: key revoke: {setting} depended on this key")
    if as_json:
        output.print_json(key_json(key))
    else:
        output.message(f"revoked access key {key.name}")


@key_command.command("ls", cls=Command)
@click.option("-a", "--all", "with_revoked", is_flag=True, help="Include revoked keys.")
@json_option
@pass_cli
def key_ls(cli: Cli, with_revoked: bool, as_json: bool) -> None:
    """List the access keys, with a row for each grant.

    OWNER is followed by the supplementary groups of the grant, as in 1000:1000+2000.
    """
    keys = [key for key in cli.client.keys.list() if with_revoked or key.state is not KeyState.REVOKED]
    now_ms = cli.client.keys.now_ms()
    if as_json:
        output.print_json_array(key_json(key, now_ms) for key in keys)
        return
    rows = [
        (
            key.name,
            key.status(now_ms),
            ",".join(KeyRights(grant.rights).names),
            "+".join(["{}:{}".format(*key.owner) if key.owner else "-", *map(str, grant.groups)]),
            output.local_time(key.expires_ms) if key.expires_ms else "never",
            output.display(grant.path),
        )
        for key in keys
        for grant in key.grants
    ]
    table = output.keyed_table([("NAME", "STATUS", "RIGHTS", "OWNER", "EXPIRES", "DIRECTORY"), *rows])
    output.lines(table if rows else ["there are no access keys"])
    output.messages(disabled_keys_notice(keys))
    if orphans := [key.name for key in keys if key.status(now_ms) == "active" and not _has_secret(cli, key)]:
        why = f"the secret of {names_text(orphans)} is not in the secret file"
        report(cli.command, f"warning: {why}; if it was dropped, a key works again only after `dfs key rotate NAME`")
    own_ms = SYSTEM_CLOCK.wall_ms()
    if now_ms - own_ms > AHEAD_SHOWN_MS and (early := sum(key.status(own_ms) != key.status(now_ms) for key in keys)):
        why = f"the cluster time is {rough_duration(now_ms - own_ms)} ahead of this machine's clock"
        output.message(
            f"{output.count_text(early, 'access key')} expired early: {why}; see `dfs admin reset-time --plan`"
        )


def _has_secret(cli: Cli, key: KeyRecord) -> bool:
    """Return whether this machine has the cluster secret that the key is derived from."""
    try:
        cli.client.keys.key_file(key)
    except ConfigError:
        return False
    return True


def disabled_keys(keys: Iterable[KeyRecord]) -> list[str]:
    return sorted(key.name for key in keys if key.state is KeyState.DISABLED)


def disabled_keys_notice(keys: Iterable[KeyRecord]) -> list[str]:
    """Return the line that explains the keys disabled by an import or a restore, if there are any."""
    count = len(disabled_keys(keys))
    why = "imported or restored metadata may predate a revocation"
    todo = "review them, and run `dfs key enable NAME`, or `dfs key rotate NAME` for a new secret"
    text = f"{output.count_text(count, 'access key')} disabled, because {why}; {todo}"
    return [text] if count else []


def _checked_target(file: str | None, *, force: bool) -> Path | None:
    """Return where to write a key file (None: stdout). Fail before the key is changed if that cannot work."""
    if file is None or file == "-":
        return None
    target = Path(file)
    if presence.is_dir(target):
        raise LocalError(f"{file} is a directory; give the name of the key file")
    if os.path.lexists(target) and not force:
        raise TargetExists(file)
    if presence.exists(target) and not presence.is_file(target):
        raise LocalError(f"{file} is not a regular file; omit --output to print the key file")
    try:
        tempfile.TemporaryFile(dir=target.parent).close()
    except OSError as error:
        raise LocalError(f"the key file {file} cannot be written: {error.strerror}") from None
    return target


def _save(cli: Cli, key: KeyRecord, target: Path | None, *, force: bool, as_json: bool, as_env: bool = False) -> None:
    """Write the key file, and with `as_json` or `as_env` print the key with its secret."""
    key_file = cli.client.keys.key_file(key)
    if target is not None:
        key_file.write(target, overwrite=force)
    s3 = s3_credentials_json(key_file.key)
    if as_env:
        output.lines([f"export AWS_{name.upper()}={value}" for name, value in s3.items()])
    elif as_json:
        where = {"key_file": key_file.to_text()} if target is None else {"output": str(target)}
        output.print_json({**key_json(key), **s3, **where})
    elif target is None:
        sys.stdout.write(key_file.to_text())
    sys.stdout.flush()
    if target is not None and all(is_loopback(host_of(address)) for address in key_file.masters):
        why = "its master addresses are loopback addresses"
        output.notice(f"dfs: key: warning: the key file works only on this machine: {why}")


def _report(key: KeyRecord, verb: str, target: Path | None, *, as_json: bool) -> None:
    if as_json or target is None:
        return
    until = f" until {output.local_time(key.expires_ms)}" if key.expires_ms else ""
    output.message(f"{verb} access key {key.name}: {grants_text(key, 'on')}{until}")
    output.message(f"give the key file to its user, who runs: dfs login {shell_quote(str(target))}")
