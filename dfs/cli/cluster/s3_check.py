"""The `s3-check` command, which checks the keys of another S3 server before they are copied to the gateway."""

from functools import partial
from typing import BinaryIO, Final

import click

from dfs.cli import exit_codes, output
from dfs.cli.exit_codes import CommandError
from dfs.cli.group import command
lazy from dfs.s3.protocol.key_listings import read_listing, unusable_keys

BLOCK_SIZE: Final = 1 << 20


@command("s3-check")
@click.argument("listing", type=click.File("rb"))
@click.option(
    "--format",
    "listing_format",
    type=click.Choice(["mc", "lines", "nul"]),
    default="mc",
    show_default=True,
    help="The output of `mc ls --recursive --json`, one key per line, or keys that end with NUL.",
)
def s3_check_command(listing: BinaryIO, listing_format: str) -> None:
    """Print the keys in LISTING (`-`: standard input) that the S3 gateway cannot store, each with the reason.

    Exits with 1 if there are any, and with 2 if the listing is empty or malformed. The keys may be in any order, and
    may all begin with their bucket. An object with content whose key ends with a slash is detected only in the format
    `mc`, which has sizes. The command needs no cluster, and holds all keys in memory.
    """
    try:
        sizes = read_listing(iter(partial(listing.read, BLOCK_SIZE), b""), listing_format)
    except ValueError as error:
        raise CommandError(f"invalid listing: {error}", exit_codes.EXIT_USAGE) from None
    if not sizes:  # more likely a failed command in a pipeline than an empty server
        raise CommandError("the listing has no keys", exit_codes.EXIT_USAGE)
    count = 0
    for key, reason in unusable_keys(sizes):
        output.line(f"{output.display(key)}: {reason}")
        count += 1
    if count:
        raise CommandError(f"{count:,} of {len(sizes):,} keys cannot be stored", exit_codes.EXIT_FAILED)
    output.message(f"all keys can be stored ({len(sizes):,} checked)")
