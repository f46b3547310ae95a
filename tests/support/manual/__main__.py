"""Run the examples of a task page, and print their output, from which the page can be updated."""

import sys
import tempfile
from pathlib import Path

import click

from tests.support.manual.pages import PAGES
from tests.support.manual.shell import Unavailable, run_page


@click.command(help=__doc__)
@click.argument("topic", type=click.Choice(list(PAGES)))
def main(topic: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        try:
            results = run_page(topic, Path(directory))
        except Unavailable as error:
            raise click.ClickException(str(error)) from None
    click.echo("".join(map(str, results)), nl=False)
    sys.exit(not all(result.is_as_shown for result in results))


if __name__ == "__main__":
    main()
