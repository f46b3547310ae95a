"""The text in which commands show the grants of an access key."""

from dfs.cli.output import display
from dfs.net.messages import KeyRecord, KeyRights


def grants_text(key: KeyRecord, preposition: str = "in") -> str:
    """Describe all grants, such as `read, list in /a; read in /b (group 100)`."""
    return "; ".join(
        f"{', '.join(KeyRights(it.rights).names)} {preposition} {display(it.path)}"
        + "".join(f" (group {gid})" for gid in it.groups)
        for it in key.grants
    )
