"""Runs an archived cluster (a directory with a cluster.ini) on free local ports."""

import contextlib
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.ports import free_ports
from dfs.config import load_config
from dfs.errors import DfsError
from dfs.master.state import commands
from dfs.raft.replicated_log import COMMANDS
from dfs.raft.storage.journal import Journal
from dfs.runtime.clock import Deadline
from dfs.system.file_handle import file_handle
from dfs.testing.cluster import WAIT_S
from tests.support.timeouts import PATIENT_ELECTIONS

ADDRESS = re.compile(r"\b127\.0\.\d\.1:(\d+)")


def give_free_ports(cluster_ini: Path, host: str = "127.0.0.1") -> None:
    """Replace each distinct loopback address in the file with a free port of `host`."""
    text = cluster_ini.read_text(encoding="utf-8")
    old = sorted(set(ADDRESS.findall(text)))
    new = dict(zip(old, free_ports(len(old)), strict=True))
    cluster_ini.write_text(ADDRESS.sub(lambda match: f"{host}:{new[match[1]]}", text), encoding="utf-8")


def make_elections_patient(cluster_ini: Path) -> None:
    """Set the election timeouts of tests/support/timeouts.py. The other timeouts of these files are patient already."""
    text = re.sub(r"(?m)^election_timeout_.*\n", "", cluster_ini.read_text(encoding="utf-8"))
    lines = "".join(f"{key} = {value}\n" for key, value in PATIENT_ELECTIONS.items())
    cluster_ini.write_text(text.replace("[cluster]\n", f"[cluster]\n{lines}"), encoding="utf-8")


def wait_settled(cluster_ini: Path) -> None:
    LocalCluster(load_config(cluster_ini)).wait_healthy(Deadline.after(WAIT_S), must_settle=True)


def adopt_as_original(data: Path) -> None:
    """Make unpacked data directories pass as the originals.

    Daemons detect a copied directory by the file handles that they recorded, so this rewrites those handles.
    """
    for notes in data.glob("*/raft/log/segments.json"):
        known = json.loads(notes.read_bytes())
        for segment in known["segments"]:
            path = notes.parent / f"{segment['number']:016}.seg"
            segment["handle"] = file_handle(path).hex() if path.exists() else ""
        notes.write_text(json.dumps(known))
    for notes in data.glob("*/server.json"):
        known = json.loads(notes.read_bytes())
        if "locks" in known:
            folders = [data / Path(directory).name for directory in known["data_dirs"]]
            known["locks"] = [file_handle(directory / "lock").hex() for directory in folders]
            notes.write_text(json.dumps(known))


def logged_commands(cluster_ini: Path, *, with_callers: bool = False) -> list[Any]:
    """Return all commands in the journal of the stopped master m1, without the `AsKey` around those of access keys.

    `with_callers` appends each `AsKey`.
    """
    raft = cluster_ini.parent / "data" / "m1" / "raft"
    assert not list(raft.glob("checkpoints/*")), "the master must replay every command"
    with contextlib.closing(Journal(raft / "log", name="m1")) as journal:
        batches = [msgspec.msgpack.decode(data[1:]) for data, _, _ in journal.entries if data.startswith(COMMANDS)]
    logged = [commands.decode_command(entry)[1] for batch in batches for entry in batch]
    callers = [it for it in logged if with_callers and isinstance(it, commands.AsKey)]
    return [commands.decode_command(it.entry)[1] if isinstance(it, commands.AsKey) else it for it in logged] + callers


def release(tree: Path, launcher: Sequence[str] = ()) -> tuple[str, ...]:
    """Return a command prefix that runs a daemon from the source in `tree`."""
    return ("/usr/bin/env", f"PYTHONPATH={tree}", *launcher)


@contextlib.contextmanager
def running(
    cluster_ini: Path,
    launchers: Mapping[str, Sequence[str]] | None = None,
    *,
    must_be_healthy: bool = True,
    names: Sequence[str] = (),
) -> Iterator[LocalCluster]:
    """Start all daemons of a cluster.ini and kill them on exit. Print their logs after a failure.

    With `names`, start only these, and do not wait for them. The caller may modify `launchers` to change how a
    node is started the next time.
    """
    make_elections_patient(cluster_ini)
    config = load_config(cluster_ini)
    local = LocalCluster(config, launchers)
    try:
        if must_be_healthy and not names:
            local.up()
        else:
            local.start_all(names or local.names)
        yield local
    except BaseException:
        for name in local.names:
            print(f"--- {name}\n{local.log_tail(name, 40)}", file=sys.stderr)  # noqa: T201 - captured by pytest
        raise
    finally:
        for name in local.names:
            with contextlib.suppress(DfsError):  # usually because the node is not running
                local.kill(name)
