"""With `--drain`, a server that gets SIGTERM asks clients to close their connections instead of resetting them."""

import http.client
import os
import re
import signal
import subprocess
from contextlib import closing

import pytest

from dfs.admin.local.cluster import dfs_command
from dfs.admin.serve.directory import opened
from dfs.testing.cluster import WAIT_S, wait_until

pytestmark = pytest.mark.long


def test_open_and_new_connections_are_served_after_sigterm(tmp_path):
    def is_told_to_close():
        connection.request("GET", "/-/live")
        with connection.getresponse() as response:
            assert response.status == 200
            response.read()
            return response.will_close

    with opened(tmp_path) as machine:  # the dashboard runs without the nodes
        command = dfs_command(machine.config, "web", "--listen", "127.0.0.1:0", "--drain", "600")
    environ = {**os.environ, "DFS_KEY_FILE": "", "DFS_SETTINGS": str(tmp_path / "metadata.json")}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environ, start_new_session=True) as process:
        try:
            address = re.search(r"http://(\S+)", process.stdout.readline())[1]
            with closing(http.client.HTTPConnection(address, timeout=WAIT_S)) as connection:
                assert not is_told_to_close()
                process.terminate()
                wait_until(is_told_to_close, WAIT_S, "a response has Connection: close")
                assert is_told_to_close(), "a new connection is still accepted"
        finally:
            os.killpg(process.pid, signal.SIGKILL)
