"""Compare resumable uploads, through the library and in Chromium, to a plain `put` on an encrypted cluster.

Run `python -m bench scale resume [MIB...]`. Both sides take turns, and each ratio is the median of the rounds.
"""

import os
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from bench.groups import cluster_in
from bench.harness.machine import noise_checked
from bench.harness.network import Network
from bench.harness.signals import exit_on_signals
from bench.report.markdown import table
from bench.scale.grants import compared
from dfs.client import DfsClient
from dfs.client.filesystem import Resume
from tests.support.frontends.web import Page, chromium, running_dashboard

MIB: Final = 1024 * 1024
SIZES_MIB: Final = (20, 200)
ROUNDS: Final = 5
UNTIL_DONE: Final = """
    const check = () => document.querySelector("#uploads .done") ? arguments[0]() : setTimeout(check, 5);
    check();
"""


def put(client: DfsClient, source: Path, resume: Resume) -> None:
    client.put(source, "/source", resume=resume)
    client.delete("/source", skip_trash=True)


def upload(client: DfsClient, source: Path, page: Page) -> None:
    page.find("#chooser").send_keys(str(source))
    page.browser.execute_async_script(UNTIL_DONE)
    client.delete("/source", skip_trash=True)
    page.browser.execute_script("document.getElementById('clear').click()")


def measure(directory: Path, sizes_mib: list[int]) -> str:
    source, rows = directory / "source", []
    with ExitStack() as stack:
        cluster = stack.enter_context(cluster_in(directory, Network(), encrypt="yes"))
        client = stack.enter_context(cluster.client())
        dashboard = stack.enter_context(running_dashboard(cluster))
        page = Page(stack.enter_context(chromium(directory)), dashboard, directory)
        page.browser.set_script_timeout(600)
        page.log_in(code=dashboard.code)
        page.open("files?path=/")
        jobs = {
            '`resume="auto"`': partial(put, client, source, "auto"),
            "`resume=True`": partial(put, client, source, resume=True),
            "Chromium": partial(upload, client, source, page),
        }
        plain = partial(put, client, source, resume=False)
        for size_mib in sizes_mib:
            with source.open("wb") as file:
                file.writelines(os.urandom(MIB) for _ in range(size_mib))
            rows += [[name, f"{size_mib:,} MiB", *compared([plain, job], 1, ROUNDS)] for name, job in jobs.items()]
    return table(["Upload", "Size", "Plain `put`", "This upload", "Relative speed"], rows)


if __name__ == "__main__":
    exit_on_signals()
    with noise_checked("resume"), tempfile.TemporaryDirectory(prefix="dfs-bench-") as scratch:
        print(measure(Path(scratch), [int(size) for size in sys.argv[1:] or SIZES_MIB]))
