"""The command registry: each command's module, one-line summary and aliases.

A module is imported only when one of its commands runs.
"""

from typing import Final, NamedTuple

from dfs.errors import LocalError
from dfs.system.host import IS_LINUX, IS_WINDOWS


class Entry(NamedTuple):
    """A registered command: `module` and `attribute` locate the click object; `help` is its line in `dfs --help`."""

    section: str
    module: str
    attribute: str
    help: str


def _section(title: str, *commands: tuple[str, str, str]) -> dict[str, Entry]:
    return {
        name: Entry(title, f"dfs.cli.{module}", f"{name.replace('-', '_')}_command", text)
        for name, module, text in commands
    }


# Scripts parse the piped `dfs --help`, so these sections and their order are stable.
COMMANDS: Final[dict[str, Entry]] = {
    **_section(
        "Browse",
        ("pwd", "files.directories", "Print the remote current directory."),
        ("cd", "files.directories", "Change the remote current directory."),
        ("ls", "files.listing", "List directories and files."),
        ("tree", "files.listing", "Print a directory tree."),
        ("find", "files.find", "Search a tree by name, type, size or age."),
        ("stat", "files.stat", "Show the metadata of a path."),
        ("du", "files.usage", "Show the disk usage of paths."),
        ("df", "files.usage", "Show the cluster's capacity and free space."),
        ("count", "files.usage", "Count directories, files and bytes."),
        ("test", "files.stat", "Test a condition on a path and set the exit code."),
        ("checksum", "files.stat", "Print checksums of files."),
        ("getfattr", "files.xattrs", "List extended attributes."),
        ("watch", "files.watch", "Print the files that change in a directory."),
    ),
    **_section(
        "Read and write",
        ("put", "transfer.put", "Upload files or directories."),
        ("get", "transfer.get", "Download files or directories."),
        ("sync", "transfer.sync", "Synchronize a directory to or from the cluster."),
        ("append", "transfer.put", "Append local files to a file."),
        ("cat", "files.read", "Print files."),
        ("head", "files.read", "Print the beginning of files."),
        ("tail", "files.read", "Print the end of files."),
        ("lock", "files.lock", "Run a command while holding a cluster-wide file lock."),
    ),
    **_section(
        "Manage files",
        ("mkdir", "files.directories", "Create directories."),
        ("rmdir", "files.directories", "Remove empty directories."),
        ("rm", "files.move", "Move files or directories to the trash."),
        ("cp", "files.move", "Copy within the cluster, without transferring data."),
        ("mv", "files.move", "Move or rename."),
        ("touch", "files.attributes", "Set modification times or create empty files."),
        ("chmod", "files.permissions", "Set permissions."),
        ("chown", "files.permissions", "Set the owner and group."),
        ("chgrp", "files.permissions", "Set the group."),
        ("ln", "files.link", "Create hard or symbolic links."),
        ("setfattr", "files.xattrs", "Set or remove extended attributes."),
        ("truncate", "files.content", "Shrink or extend files."),
        ("concat", "files.content", "Concatenate files without copying data."),
        ("compact", "files.content", "Defragment files by merging small extents."),
        ("setrep", "files.attributes", "Set the replication factor."),
        ("erasure", "files.erasure", "Store a directory with parity instead of replicas."),
        ("snapshot", "files.snapshot", "Create, list, compare, restore and mirror snapshots."),
        ("quota", "files.quota", "Limit the entries and bytes under a directory."),
        ("undelete", "files.trash", "Restore files or directories from the trash."),
        ("trash", "files.trash", "List or empty the trash."),
        ("expunge", "files.trash", "Empty the trash permanently."),
        ("versions", "files.versioning", "Keep, list and restore earlier versions of files."),
    ),
    **_section(
        "Cluster",
        ("serve", "serve", "Run a cluster, an S3 gateway and a dashboard in the foreground."),
        ("up", "cluster.local", "Start a cluster on this machine."),
        ("down", "cluster.local", "Stop the cluster on this machine."),
        ("init", "cluster.install", "Write the configuration for a cluster on several machines."),
        ("install", "cluster.install", "Install and start this machine's nodes with systemd."),
        ("mount", "mount", "Mount the cluster as a local file system."),
        ("umount", "mount", "Unmount the file system."),
        ("s3", "s3", "Serve the cluster's files to S3 clients."),
        ("s3-check", "cluster.s3_check", "Find the keys in a listing that the S3 gateway cannot store."),
        ("web", "web", "Serve a dashboard and a file browser."),
        ("status", "cluster.status", "Show the health of masters and chunk servers."),
        ("fsck", "cluster.fsck", "Check for missing, under-replicated and corrupt chunks."),
        ("explain", "cluster.explain", "Explain where a path's data is stored and when it will be repaired."),
        ("doctor", "cluster.doctor", "Check configuration, clocks, disks, ports, versions and quorum."),
        ("key", "cluster.key", "Create, list, change, rotate and revoke access keys."),
        ("admin", "admin.commands", "Administer masters and chunk servers."),
        ("secret", "cluster.secret", "Rotate the cluster secret."),
        ("chaos", "cluster.chaos", "Inject faults and check that the cluster's guarantees hold."),
        ("master", "cluster.daemons", "Run one master in the foreground."),
        ("chunk", "cluster.daemons", "Run one chunk server in the foreground."),
    ),
    **_section(
        "Settings and help",
        ("login", "login", "Use an access key for later commands."),
        ("logout", "login", "Stop using the access key."),
        ("config", "config", "Show or change your settings."),
        ("completion", "help", "Print the shell completion script."),
        ("help", "help", "Show help for a command or a topic."),
        ("version", "help", "Print the version."),
    ),
}

# The finer sections of `dfs help --all`.
GROUPS: Final = {
    "Browse": ["pwd", "cd", "ls", "tree", "find", "stat", "test", "checksum", "watch"],
    "Read and write": ["put", "get", "sync", "append", "cat", "head", "tail", "lock"],
    "Manage files": ["mkdir", "rmdir", "rm", "cp", "mv", "ln", "truncate", "concat"],
    "Attributes": ["touch", "chmod", "chown", "chgrp", "getfattr", "setfattr"],
    "Snapshots and trash": ["versions", "snapshot", "undelete", "trash", "expunge"],
    "Space": ["df", "du", "count", "quota", "setrep", "erasure", "compact"],
    "Mount, S3 and dashboard": ["mount", "umount", "s3", "s3-check", "web"],
    "Run a cluster": ["up", "down", "serve", "init", "install", "admin", "master", "chunk"],
    "Check a cluster": ["status", "doctor", "fsck", "explain", "chaos"],
    "Access": ["key", "login", "logout", "secret"],
    "Settings and help": ["config", "completion", "help", "version"],
}

HIDDEN: Final[dict[str, Entry]] = _section(
    "Other names",
    ("moveFromLocal", "transfer.put", "Upload files and remove the local originals."),
    ("getmerge", "transfer.get", "Download files, concatenated into one."),
    ("server", "server", "Run `dfs serve` with MinIO's command line and variables."),
)

# Every other command works on Linux, macOS and Windows.
NEED_LINUX: Final = frozenset(
    {"serve", "server", "up", "down", "install", "mount", "umount", "master", "chunk"}
    | {"admin recover", "admin restore", "admin import", "chaos plan", "chaos run", "chaos undo"}
)
NEED_UNIX: Final = frozenset({"init", "s3", "web", "chaos report"})


def require_system(name: str) -> None:
    """Raise `LocalError` if the command with this full name cannot run on this operating system."""
    if (name in NEED_LINUX and not IS_LINUX) or (name in NEED_UNIX and IS_WINDOWS):
        raise LocalError("this command needs Linux; run it on a Linux machine, in a container or in WSL")


# Aliases, with the options that each one implies.
ALIASES: Final[dict[str, tuple[str, ...]]] = {
    "delete": ("rm",),
    "del": ("rm",),
    "rmr": ("rm", "-r"),
    "lsr": ("ls", "-l", "-R"),
    "ll": ("ls", "-l"),
    "copyFromLocal": ("put", "-r"),
    "copyToLocal": ("get", "-r"),
    "appendToFile": ("append",),
    "touchz": ("touch",),
    "rename": ("mv",),
    "copy": ("cp",),
    "rsync": ("sync",),
    "mirror": ("sync",),
    "dus": ("du", "-s"),
    "createSnapshot": ("snapshot", "create"),
    "deleteSnapshot": ("snapshot", "rm"),
    "lsSnapshottableDir": ("snapshot", "ls"),
    "snapshotDiff": ("snapshot", "diff"),
    "setQuota": ("quota", "set"),
    "clrQuota": ("quota", "clear"),
}

# Destructive commands are never suggested, because a user who made a typo may run the suggestion.
_REMOVING: Final = {"rm", "rmdir", "rmr", "delete", "del", "remove", "deleteSnapshot", "truncate", "concat"}
NEVER_SUGGESTED: Final = frozenset(
    _REMOVING
    | {"down", "expunge", "trash", "empty", "clrQuota", "clear", "chaos", "moveFromLocal", "revoke", "rotate"}
    | {"delete-strays", "unset"}
)

_ACLS: Final = "`dfs chmod` sets permissions; a mount keeps ACLs, which `dfs getfattr` lists"
_LINKS: Final = "`dfs ln -s TARGET LINK` creates a symbolic link"
_NOT_SUGGESTED: Final = "commands that stop or delete something are never suggested"
_DELETED: Final = "`dfs undelete PATH` restores a deleted path, and `dfs versions ls PATH` lists earlier versions"
_HEALTH: Final = "`dfs status` shows the cluster's health, and `dfs doctor` diagnoses problems"
_NAMES: Final = "`dfs find / -name 'PART*'` searches by name"
_PROGRAMS: Final = "`dfs cat FILE` prints a file; after `dfs mount MOUNTPOINT`, any program can open it"
_SPACE: Final = "`dfs df -h` shows the cluster's free space, and `dfs du -h PATH` shows the usage of a path"
_DOWNLOAD: Final = "`dfs get FILE` downloads a file, `dfs get -r` a directory"
_MIRROR: Final = "`dfs snapshot pull` mirrors a directory of another cluster"
_PIPES: Final = "use a pipe: `dfs cat FILE | {}`"

# Command names from other tools that dfs does not have, and the hint to print for each.
ADVICE: Final[dict[str, str]] = {
    **dict.fromkeys(("download", "fetch"), _DOWNLOAD),
    "pull": f"{_DOWNLOAD}; {_MIRROR}",
    **dict.fromkeys(("upload", "store", "push"), "`dfs put FILE /` uploads a file, `dfs put -r` a directory"),
    **dict.fromkeys(("getfacl", "setfacl"), _ACLS),
    **dict.fromkeys(("link", "symlink"), _LINKS),
    **dict.fromkeys(("kill", "remove", "erase", "destroy", "unlink"), _NOT_SUGGESTED),
    **dict.fromkeys(("restore", "recover"), f"{_DELETED}; if the masters lost data, run `dfs admin recover`"),
    "undo": _DELETED,
    **dict.fromkeys(("stop", "shutdown"), "`dfs down` stops the cluster on this machine, and `dfs down NODE` one node"),
    **dict.fromkeys(("restart", "reboot"), "`dfs down NODE && dfs up NODE` restarts a node of `dfs up`"),
    **dict.fromkeys(("log", "logs"), "`dfs up` logs to the `run_dir` of cluster.ini; installed nodes use the journal"),
    **dict.fromkeys(("dir", "list"), "`dfs ls` lists a directory"),
    "md": "`dfs mkdir` creates a directory",
    "connect": "`dfs login KEY_FILE` connects this machine to a cluster",
    **dict.fromkeys(("health", "check", "repair"), _HEALTH),
    **dict.fromkeys(("search", "locate"), _NAMES),
    **dict.fromkeys(("open", "view"), _PROGRAMS),
    **dict.fromkeys(("free", "space", "size"), _SPACE),
    **{name: _PIPES.format(name) for name in ("less", "more", "grep", "wc", "sort")},
    "ec": "`dfs erasure set DIRECTORY 4+2` enables erasure coding, and `dfs erasure ls` lists the policies",
    "distcp": "`dfs cp -r` copies within the cluster; `dfs sync` copies to or from this machine",
    "share": (
        "Share in the dashboard (`dfs web`) creates a share link, which needs no login; "
        "`dfs key create NAME --path DIRECTORY --rights read,list` gives a user access to a directory"
    ),
    "edit": "`dfs get FILE`, edit it, then `dfs put -f FILE`",
    "backup": (
        f"{_MIRROR}; `dfs sync dfs:/ DIRECTORY` downloads all files; `dfs admin export FILE` saves the metadata"
    ),
    "text": "`dfs cat FILE` prints a file without decoding it",
    "md5sum": "use `dfs checksum FILE`; --sha256 prints the format of sha256sum",
    "sha256sum": "`dfs checksum --sha256 FILE`",
    "start": "`dfs up` starts a cluster on this machine",
    "info": "`dfs stat PATH` describes a file, and `dfs status` describes the cluster",
}

_ADD_SERVER: Final = (
    "add a [chunk:NAME] section to cluster.ini, then run `dfs up`, or `dfs install` on the new machine; "
    "see `dfs help servers`"
)
_DRAIN: Final = (
    "`dfs admin decommission NAME` drains a chunk server, and `dfs admin drain-disk NAME PATH` one of its disks; "
    "see `dfs help servers`"
)

# Subcommands that users guess, and for which the most similar name would be the wrong suggestion.
SUBCOMMAND_ADVICE: Final[dict[str, str]] = {
    **{f"admin add-{name}": _ADD_SERVER for name in ("server", "node", "chunk", "chunk-server")},
    **{f"admin {name}": _DRAIN for name in ("drain", "drain-server", "remove-server", "remove-node", "remove-disk")},
    **dict.fromkeys(("admin add-disk", "admin replace-disk"), "see `dfs help servers disk`"),
}
