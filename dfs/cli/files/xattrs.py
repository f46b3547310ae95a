"""The `getfattr` and `setfattr` commands, which use the text format of the Linux tools."""

import base64
import binascii
import re
import sys
from typing import Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import REMOTE, operands
from dfs.errors import NoAttribute
from dfs.paths import encode_name, from_local

_UNSAFE: Final = re.compile(rb'[^\x20-\x7e\x80-\xff]|["\\]')
_ESCAPED: Final = re.compile(rb"\\([0-7]{3}|[\\\"])")


def shown_value(value: bytes) -> str:
    """Format a value for `setfattr -v`: quoted text, or base64 with the prefix `0s`."""
    try:
        value.decode()
    except UnicodeDecodeError:
        return "0s" + base64.b64encode(value).decode()
    text = _UNSAFE.sub(lambda match: b"\\%03o" % match[0][0], value).decode()
    return f'"{output.for_terminal(text, output.escape_octal)}"'


def typed_value(text: str) -> bytes:
    """Parse a value argument: "text", 0xHEX, 0sBASE64 or unquoted text."""
    try:
        if text[:2] in ("0x", "0X"):
            return bytes.fromhex(text[2:])
        if text[:2] in ("0s", "0S"):
            return base64.b64decode(text[2:], validate=True)
    except ValueError, binascii.Error:
        raise click.BadParameter(
            f"invalid hex or base64 value {text!r}; enclose it in double quotes if it is text"
        ) from None
    if len(text) >= 2 and text[0] == text[-1] == '"':
        text = text[1:-1]
    return _ESCAPED.sub(lambda m: m[1] if len(m[1]) == 1 else bytes([int(m[1], 8) & 0xFF]), encode_name(text))


@command("getfattr")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-n", "--name", metavar="NAME", help="Print only the attribute NAME and its value.")
@click.option("-d", "--dump", is_flag=True, help="Print values as well as names.")
@click.option("--only-values", is_flag=True, help="Print only the raw values.")
@json_option
@pass_cli
def getfattr_command(
    cli: Cli, paths: tuple[str, ...], name: str | None, dump: bool, only_values: bool, as_json: bool
) -> None:
    """List the extended attributes of PATHS."""
    results, name = [], name and from_local(name)
    for operand in operands(cli, paths):
        with cli.failures.catch():
            xattrs = {known: cli.client.getxattr(operand.path, known) for known in cli.client.listxattr(operand.path)}
            if name is not None:
                if name not in xattrs:
                    raise NoAttribute(f"{operand.typed!r} has no extended attribute {name!r}")
                xattrs = {name: xattrs[name]}
            if as_json:
                values = {known: base64.b64encode(value).decode() for known, value in xattrs.items()}
                results.append({"path": operand.path, "xattrs": values})
            elif only_values:
                for value in xattrs.values():
                    sys.stdout.buffer.write(value)
            elif xattrs:
                output.line(f"# file: {operand.shown}")
                has_values = dump or name is not None
                for known, value in xattrs.items():
                    output.line(output.display(known) + (f"={shown_value(value)}" if has_values else ""))
                output.line()
    if as_json:
        output.print_json(results)


@command("setfattr")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-n", "--name", metavar="NAME", help="Attribute to set, such as user.comment.")
@click.option("-v", "--value", default="", metavar="VALUE", help='Text, "text", 0xHEX or 0sBASE64.')
@click.option("-x", "--remove", metavar="NAME", help="The attribute to remove.")
@pass_cli
def setfattr_command(cli: Cli, paths: tuple[str, ...], name: str | None, value: str, remove: str | None) -> None:
    """Set or remove an extended attribute of PATHS."""
    if (name is None) == (remove is None):
        raise click.UsageError("specify -n NAME -v VALUE to set an attribute, or -x NAME to remove one")
    data = typed_value(value)
    for operand in operands(cli, paths):
        with cli.failures.catch():
            if name is not None:
                cli.client.setxattr(operand.path, from_local(name), data)
            elif remove is not None:
                cli.client.removexattr(operand.path, from_local(remove))
