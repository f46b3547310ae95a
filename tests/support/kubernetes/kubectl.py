"""Commands for the cluster. They run in the node's namespaces, where the environment selects the cluster."""

import json
import shlex
import subprocess
from pathlib import Path

COMMAND_TIMEOUT_S = 1200.0


class CommandFailed(Exception):
    pass


def run(*command: str | Path, stdin: str = "") -> str:
    """Return the standard output of a command that must succeed."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False)
    if done.returncode:
        line = shlex.join(map(str, command))
        raise CommandFailed(f"`{line}` exited with code {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout


def succeeds(*command: str | Path) -> bool:
    try:
        run(*command)
    except CommandFailed:
        return False
    return True


def get(*arguments: str) -> dict:
    return json.loads(run("kubectl", "get", "--output=json", *arguments))


def apply(*objects: dict) -> None:
    run("kubectl", "apply", "--filename=-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
