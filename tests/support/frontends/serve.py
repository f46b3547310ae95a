"""A `dfs serve` process for tests. Its log is a file next to its directory."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager

from botocore.credentials import Credentials

from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.frontends.s3 import Gateway

CHOSEN = Credentials("admin", "a chosen secret")
FREE_PORTS = ("--s3-listen", "127.0.0.1:0", "--web-listen", "127.0.0.1:0")


class Serve:
    def __init__(self, directory, arguments, credentials, launcher):
        self.directory, self._log_path = directory, directory.with_suffix(".log")
        self._dfs = [*launcher, sys.executable, "-P", "-m", "dfs"]
        self._environ = {
            **os.environ,
            "DFS_KEY_FILE": "",
            "DFS_CONFIG": str(directory / "cluster.ini"),
            "DFS_SETTINGS": str(directory.with_suffix(".settings") / "metadata.json"),
            "DFS_S3_ACCESS_KEY_ID": credentials.access_key if credentials else "",
            "DFS_S3_SECRET_ACCESS_KEY": credentials.secret_key if credentials else "",
        }
        command = [*self._dfs, "serve", str(directory), *FREE_PORTS, *arguments]
        with self._log_path.open("w") as log:
            self.process = subprocess.Popen(command, stderr=log, env=self._environ)

    @property
    def log(self):
        return self._log_path.read_text("utf-8")

    def wait_for(self, text):
        def is_logged():
            has_exited = self.process.poll() is not None
            found = text in self.log
            assert found or not has_exited, self.log
            return found

        wait_until(is_logged, WAIT_S, f"dfs serve logs {text!r}")

    def printed(self, label):
        """Return a URL of the summary, once it has been printed."""
        self.wait_for("dfs is ready")
        return re.search(rf"(?m)^  {label} +(\S+)", self.log)[1]

    @property
    def gateway(self):
        return Gateway(self.printed("S3 endpoint"), self.process)

    @property
    def children(self):
        """The latest pid of each child, by name."""
        return {name.strip('"'): int(pid) for name, pid in re.findall(r"child_started child=(.+) pid=(\d+)", self.log)}

    def run_cli(self, *arguments):
        command = [*self._dfs, *arguments]
        return subprocess.run(command, env=self._environ, capture_output=True, text=True, check=False, timeout=WAIT_S)

    def stop(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        return self.process.wait(WAIT_S)


@contextmanager
def running_serve(directory, *arguments, credentials=CHOSEN, launcher=()):
    """Start `dfs serve` without waiting for it, and kill it at the end."""
    serve = Serve(directory, arguments, credentials, launcher)
    try:
        yield serve
    finally:
        serve.stop(signal.SIGKILL)
        print(serve.log)
