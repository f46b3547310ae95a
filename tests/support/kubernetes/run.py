"""Test the Helm chart on a one-node Kubernetes cluster in private namespaces. It needs root, apt and micromamba."""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.container import image
from tests.support.kubernetes import programs, scenarios, upgrade
from tests.support.kubernetes.images import import_command
from tests.support.kubernetes.node import running_node


def _wait_for_interrupt(enter: Path) -> None:
    print(f"Kubernetes is running, with the image {image.NAME}. Ctrl-C removes it. In another terminal, as root:")
    print(f"  {enter}                      # a shell with kubectl and helm")
    print(f"  {enter} kubectl get pods -A  # one command", flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        signal.pause()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    steps = parser.add_mutually_exclusive_group()
    steps.add_argument("--only", action="append", choices=scenarios.OPTIONAL, help="run this step (repeatable)")
    steps.add_argument("--empty", action="store_true", help="do not install the chart; implies --keep")
    parser.add_argument("--keep", action="store_true", help="afterwards, keep the cluster running until Ctrl-C")
    arguments = parser.parse_args()
    if os.geteuid():
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    os.umask(0o022)
    programs.install()
    directory = Path(tempfile.mkdtemp(prefix="dfs-kubernetes-"))
    print(f"the node is in {directory}, which is kept after a failure", flush=True)
    archives, exit_code = [image.build(directory / "dfs.tar")], 0
    if not arguments.empty and upgrade.upgrade_driver.__name__ in (arguments.only or scenarios.OPTIONAL):
        archives.append(upgrade.build_earlier_release(directory))
    with running_node(directory) as enter:
        for archive in archives:
            subprocess.run([enter, *import_command(archive)], check=True)
        if not arguments.empty:
            only = [f"--only={name}" for name in arguments.only or ()]
            exit_code = subprocess.run([enter, sys.executable, "-m", scenarios.__name__, *only], check=False).returncode
        if arguments.keep or arguments.empty:
            _wait_for_interrupt(enter)
    if exit_code:
        sys.exit(f"failed; the logs are in {directory}/logs, and those of the pods in {directory}/overlays/log-upper")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
