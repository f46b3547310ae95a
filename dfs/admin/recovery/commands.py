"""The shell commands of a recovery, for each machine. They depend on how the masters are run."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum, auto

from dfs.admin.recovery.copies import MetadataCopy
from dfs.config import MasterConfig
from dfs.net.messages import StateSummary
from dfs.rules.addresses import host_of
from dfs.rules.formatting import shell_quote


class Supervisor(Enum):
    SYSTEMD = auto()  # after `dfs install`
    UP = auto()  # `dfs up`, with all masters on this machine
    SERVE = auto()  # `dfs serve`, possibly in a container
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class MachineCommand:
    """A command to run on `host`, which is empty for this machine if it has no master. `#` begins an instruction."""

    host: str
    line: str


@dataclass(frozen=True, slots=True)
class CommandWriter:
    """`local` names the masters of this machine. `program` is `dfs` with the global options that select the cluster."""

    masters: Sequence[MasterConfig]
    local: frozenset[str]
    supervisor: Supervisor
    program: str = "dfs"

    @property
    def own_host(self) -> str:
        return next((host_of(master.address) for master in self.masters if master.name in self.local), "")

    def host(self, master: MasterConfig) -> str:
        return self.own_host if master.name in self.local else host_of(master.address)

    def here(self, arguments: str) -> list[MachineCommand]:
        return [MachineCommand(self.own_host, f"{self.program} {arguments}")]

    def on_each_machine(self, masters: Iterable[MasterConfig], line: str) -> list[MachineCommand]:
        return [MachineCommand(host, line) for host in dict.fromkeys(map(self.host, masters))]

    def stop(self, masters: Sequence[MasterConfig]) -> list[MachineCommand]:
        if self.supervisor is Supervisor.SYSTEMD:
            return [MachineCommand(self.host(it), f"systemctl stop dfs-master@{it.name}") for it in masters]
        if self.supervisor is Supervisor.SERVE:
            return self.on_each_machine(masters, "# stop `dfs serve`, or its container")
        names = [master.name for master in masters] if len(masters) < len(self.masters) else []  # the others serve
        return self._control(
            masters, " ".join(["down", *names]), lambda name: f"# stop the process `dfs master --name {name}`"
        )

    def start(self, masters: Sequence[MasterConfig]) -> list[MachineCommand]:
        """Under systemd, `dfs install` also enables the units of a new machine, and is harmless on the wrong one."""
        if self.supervisor is Supervisor.SYSTEMD:
            return self.on_each_machine(masters, f"{self.program} install")
        if self.supervisor is Supervisor.SERVE:
            return self.on_each_machine(masters, "# start `dfs serve`, or its container")
        return self._control(masters, "up", lambda name: f"{self.program} master --name {name} &")

    def _control(
        self, masters: Sequence[MasterConfig], command: str, by_hand: Callable[[str], str]
    ) -> list[MachineCommand]:
        if self.supervisor is Supervisor.UP:
            return self.here(command) if masters else []
        return [MachineCommand(self.host(it), by_hand(it.name)) for it in masters]

    def set_aside(self, masters: Sequence[MasterConfig], now_ms: int) -> list[MachineCommand]:
        """Return the commands that make masters start empty. A repetition fails instead of replacing the kept state."""
        paths = [(master, shell_quote(str(master.data_dir / "raft"))) for master in masters]
        return [MachineCommand(self.host(it), f"mv -T {path} {path}.replaced.{now_ms // 1000}") for it, path in paths]

    def export(self, copy: MetadataCopy) -> tuple[list[MachineCommand], str, str]:
        """Return the commands that write a copy to a file, if it is not one, and the host and path of that file."""
        host = self.own_host if copy.master is None else self.host(copy.master)
        directory = copy.path if copy.master is None else copy.master.data_dir
        file = f"~/{_file_name(copy.summary)}"
        line = f"{self.program} admin export --folder {shell_quote(str(directory))} {file}"
        return [MachineCommand(host, line)], host, file

    def send(self, host: str, file: str, name: str, masters: Iterable[MasterConfig]) -> list[MachineCommand]:
        """Return the commands that copy a file from `host` to the home directory on the other masters' machines."""
        others = [other for other in dict.fromkeys(map(self.host, masters)) if other != host]
        targets = (f"[{other}]" if ":" in other else other for other in others)
        return [MachineCommand(host, f"scp {file} {shell_quote(f'{target}:{name}')}") for target in targets]

    def restore(self, backup_id: str, masters: Iterable[MasterConfig], options: str) -> list[MachineCommand]:
        return self.on_each_machine(masters, f"{self.program} admin restore --backup {backup_id}{options}")

    def import_file(
        self, host: str, file: str, state: StateSummary, masters: Sequence[MasterConfig], options: str
    ) -> list[MachineCommand]:
        """Return the commands that import `file`, the quoted path on `host` of an export of `state`."""
        name = _file_name(state)
        paths = {other: file if other == host else f"~/{name}" for other in map(self.host, masters)}
        imports = [MachineCommand(it, f"{self.program} admin import {path}{options}") for it, path in paths.items()]
        return [*self.send(host, file, name, masters), *imports]


def _file_name(state: StateSummary) -> str:
    """Name an export after its last change, so that `scp` never overwrites the export of another state."""
    stamp = datetime.fromtimestamp(state.changed_ms / 1000, UTC).strftime("%Y%m%d-%H%M%S-%f")[:-3]
    return f"dfs-state-{stamp}.jsonl"
