"""What a mount daemon serves, and the JSON text in which it hands that to a later one.

The text is an argument of the programs dfs.mount.daemon and dfs.mount.unsent, and the first line of a saved state
(dfs.mount.handover.saved). Other releases read it, so its keys must not change. Because it appears on command lines, it
has the path of the credential, never a secret.
"""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final, NamedTuple

from dfs.client import ClusterAccess
from dfs.mount.options import MountOptions
from dfs.mount.supervisor import NO_DESCRIPTOR, Held

# These options are left out of the text. Only the first daemon needs them, and a release that does not know one would
# refuse to take over after a downgrade.
_NOT_HANDED_OVER: Final = ("follows_symlinks", "is_remount", "selinux", "key_file", "is_hard")


class Task(NamedTuple):
    """What to mount and where. Without `log_file`, the log goes to standard error."""

    access: ClusterAccess
    path: str  # the directory in the cluster
    mount_point: Path
    options: MountOptions
    log_file: Path | None
    source: str = ""  # for the mount table, instead of CLUSTER:PATH
    key_id: bytes = b""  # of the access key, once the supervisor has loaded it

    def to_text(self, held: Held) -> str:
        """Serialize this task, with the descriptors that the next program inherits."""
        return json.dumps(
            {
                "access": _encode_access(self.access, self.key_id),
                "held": {"memory": held.memory, "device": held.device, "is_ending": held.is_ending},
                "path": self.path,
                "folder": str(self.mount_point),
                "options": _encode_options(self.options),
                "log": None if self.log_file is None else str(self.log_file),
            }
        )

    def to_text_without_descriptors(self) -> str:
        """Serialize this task for a program that inherits nothing from this process."""
        return self.to_text(Held(memory=NO_DESCRIPTOR))

    @classmethod
    def from_text(cls, text: str) -> tuple[Task, Held]:
        fields = json.loads(text)
        task = cls(
            access=_decode_access(fields["access"]),
            path=fields["path"],
            mount_point=Path(fields["folder"]),
            options=MountOptions(**fields["options"]),
            log_file=None if fields["log"] is None else Path(fields["log"]),
            key_id=bytes.fromhex(fields["access"].get("key_id", "")),
        )
        held = Held(**fields["held"], can_resend=True)  # a running mount is handed over only if the kernel can resend
        return task, held


def _encode_access(access: ClusterAccess, key_id: bytes) -> dict[str, object]:
    fields: dict[str, object] = {
        "cluster": access.cluster,
        "masters": access.masters,
        "old_clients": access.old_clients,  # this release ignores it
        "encrypt": access.encrypt,
        "proxy": access.proxy,
    }
    if access.key_file is None:
        fields["secret_file"] = str(access.secret_file)
    else:
        fields["key_file"] = str(access.key_file)
        fields["key_id"] = key_id.hex()
    return fields


def _decode_access(fields: dict[str, Any]) -> ClusterAccess:
    secret_file = Path(fields["secret_file"]) if "secret_file" in fields else None
    key_file = Path(fields["key_file"]) if "key_file" in fields else None
    return ClusterAccess(
        cluster=fields["cluster"],
        masters=tuple(fields["masters"]),
        secret_file=secret_file,
        key_file=key_file,
        encrypt=fields.get("encrypt", False),
        proxy=fields.get("proxy", ""),
    )


def _encode_options(options: MountOptions) -> dict[str, object]:
    """Return only the options that differ from their defaults, because an earlier release may lack a new one."""
    defaults = asdict(MountOptions())
    return {
        name: value
        for name, value in sorted(asdict(options).items())
        if value != defaults[name] and name not in _NOT_HANDED_OVER
    }
