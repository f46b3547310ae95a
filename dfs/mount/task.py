"""What a mount daemon serves, and the text in which it hands that to a later one."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Final, NamedTuple

from dfs.client import ClusterAccess
from dfs.mount.options import MountOptions
from dfs.mount.supervisor import Held

# Only the first daemon needs these. A release that does not know one would refuse to take over after a downgrade.
_NOT_HANDED_OVER: Final = ("follows_symlinks", "is_remount", "selinux", "key_file", "is_hard")


class Task(NamedTuple):
    """What to mount and where. Without `log_file`, the log goes to standard error."""

    access: ClusterAccess
    path: str
    mount_point: Path
    options: MountOptions
    log_file: Path | None
    source: str = ""  # for the mount table, instead of CLUSTER:PATH
    key_id: bytes = b""  # of the access key, once the supervisor has loaded it

    def to_text(self, held: Held) -> str:
        """Serialize this task as the argument of `main`. Other releases read this format.

        The text becomes a command line, so it has the path of the credential, never a secret.
        """
        source = self.access
        access = {"cluster": source.cluster, "masters": source.masters, "old_clients": source.old_clients}
        access |= {"encrypt": source.encrypt, "proxy": source.proxy}
        if source.key_file is None:
            access["secret_file"] = str(source.secret_file)
        else:
            access |= {"key_file": str(source.key_file), "key_id": self.key_id.hex()}
        kept = {"memory": held.memory, "device": held.device, "is_ending": held.is_ending}
        log_file = None if self.log_file is None else str(self.log_file)
        given = asdict(self.options).items() - asdict(MountOptions()).items()  # a rollback may lack a new option
        options = {name: value for name, value in sorted(given) if name not in _NOT_HANDED_OVER}
        known = {"path": self.path, "folder": str(self.mount_point), "options": options, "log": log_file}
        return json.dumps({"access": access, "held": kept, **known})

    @classmethod
    def from_text(cls, text: str) -> tuple[Task, Held]:
        known = json.loads(text)
        access = known["access"]
        secret_file, key_file = (Path(access[name]) if name in access else None for name in ("secret_file", "key_file"))
        task = cls(
            ClusterAccess(
                access["cluster"],
                tuple(access["masters"]),
                secret_file,
                key_file=key_file,
                encrypt=access.get("encrypt", False),
                proxy=access.get("proxy", ""),
            ),
            known["path"],
            Path(known["folder"]),
            MountOptions(**known["options"]),
            None if known["log"] is None else Path(known["log"]),
            key_id=bytes.fromhex(access.get("key_id", "")),
        )
        return task, Held(**known["held"], can_resend=True)
