"""The table of verbs: the file of each, one line about it, and the other names it answers to.

A file is named after its verbs, and imported when one of them is used.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Entry(NamedTuple):
    """`module` and `attribute` are where the click command is; `help` is what `dfs --help` says."""

    section: str
    module: str
    attribute: str
    help: str


def _section(title: str, *verbs: tuple[str, str, str]) -> dict[str, Entry]:
    return {
        name: Entry(title, f"dfs.cli.{module}", f"{name.replace('-', '_')}_verb", text) for name, module, text in verbs
    }


VERBS: Final[dict[str, Entry]] = {
    **_section(
        "Look around",
        ("pwd", "files.directories", "Print the remote current directory."),
        ("cd", "files.directories", "Change the remote current directory."),
        ("ls", "files.listing", "List directories and files."),
        ("tree", "files.listing", "Draw a directory tree."),
        ("find", "files.find", "Search a tree by name, type, size or age."),
        ("stat", "files.stat", "Show all that is known about a path."),
        ("du", "files.usage", "Show how much space paths take."),
        ("df", "files.usage", "Show the space of the cluster."),
        ("count", "files.usage", "Count directories, files and bytes."),
        ("test", "files.stat", "Test what a path is; the answer is the exit code."),
        ("checksum", "files.stat", "Print checksums of files."),
        ("getfattr", "files.xattrs", "List extended attributes."),
    ),
    **_section(
        "Read and write",
        ("put", "transfer.put", "Store local files or directories."),
        ("get", "transfer.get", "Fetch files or directories."),
        ("sync", "transfer.sync", "Make a directory like another one, here or there."),
        ("append", "transfer.put", "Add local files at the end of a file."),
        ("cat", "files.read", "Print files."),
        ("head", "files.read", "Print the beginning of files."),
        ("tail", "files.read", "Print the end of files."),
        ("lock", "files.lock", "Run a command while a file is locked, on one machine at a time."),
    ),
    **_section(
        "Change",
        ("mkdir", "files.directories", "Make directories."),
        ("rmdir", "files.directories", "Remove empty directories."),
        ("rm", "files.move", "Move files or directories to the trash."),
        ("cp", "files.move", "Copy inside the cluster; no bytes move."),
        ("mv", "files.move", "Move or rename."),
        ("touch", "files.attributes", "Set times, make empty files."),
        ("chmod", "files.permissions", "Set permissions."),
        ("chown", "files.permissions", "Set owners, and groups with them."),
        ("chgrp", "files.permissions", "Set groups."),
        ("ln", "files.link", "Make symbolic links."),
        ("setfattr", "files.xattrs", "Set or remove extended attributes."),
        ("truncate", "files.content", "Cut files short, or make them longer."),
        ("concat", "files.content", "Join files; no bytes move."),
        ("compact", "files.content", "Merge the small extents of files."),
        ("setrep", "files.attributes", "Set the number of replicas."),
        ("snapshot", "files.snapshot", "Keep a directory as it is; list, compare, go back."),
        ("quota", "files.quota", "Limit the names and bytes below a directory."),
        ("undelete", "files.trash", "Bring back what was deleted."),
        ("trash", "files.trash", "List or empty the trash."),
        ("expunge", "files.trash", "Empty the trash: give the space back now."),
    ),
    **_section(
        "The cluster",
        ("up", "cluster.local", "Start a whole cluster on this machine."),
        ("down", "cluster.local", "Stop the cluster on this machine."),
        ("mount", "mount", "Make the cluster a folder that every program can use."),
        ("umount", "mount", "Take such a folder away."),
        ("status", "cluster.status", "Show the health of masters and chunk servers."),
        ("fsck", "cluster.fsck", "Check how well files are kept: missing, under-replicated, corrupt."),
        ("explain", "cluster.explain", "Say in words where a path's bytes are, and what happens next."),
        ("doctor", "cluster.doctor", "Check configuration, clocks, disks, ports, versions, quorum."),
        ("admin", "cluster.admin", "Look after masters and chunk servers."),
        ("chaos", "cluster.chaos", "Break a cluster within safe bounds, and judge whether it kept its promises."),
        ("master", "cluster.daemons", "Run one master in the foreground."),
        ("chunk", "cluster.daemons", "Run one chunk server in the foreground."),
    ),
    **_section(
        "This program",
        ("config", "config", "Show or change your settings."),
        ("completion", "help", "Print the shell completion script."),
        ("help", "help", "Show help about a verb."),
        ("version", "help", "Print the version."),
    ),
}

HIDDEN: Final[dict[str, Entry]] = _section(
    "Other names",
    ("moveFromLocal", "transfer.put", "Store local files and remove them here."),
    ("getmerge", "transfer.get", "Fetch files as one."),
)

# Other names, with the options that their users expect to be on.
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

# What stops or removes something is never guessed: who mistypes another verb may try what is suggested.
_REMOVING: Final = {"rm", "rmdir", "rmr", "delete", "del", "remove", "deleteSnapshot", "truncate", "concat"}
NEVER_SUGGESTED: Final = frozenset(
    _REMOVING | {"down", "expunge", "trash", "empty", "clrQuota", "clear", "chaos", "moveFromLocal"}
)

_ACLS: Final = "`dfs chmod` sets permissions; a mount keeps ACLs, which `dfs getfattr` lists"
_LINKS: Final = "`dfs ln -s TARGET LINK` makes a symbolic link"
_UNGUESSED: Final = "what stops or removes something is never guessed"
_DELETED: Final = "`dfs undelete PATH` brings back what was deleted, and `dfs trash` lists it"
_HEALTH: Final = "`dfs status` shows how the cluster is, `dfs doctor` what is wrong and what to do"
_NAMES: Final = "`dfs find / -name 'PART*'` looks for names"
_PROGRAMS: Final = "`dfs cat FILE` prints a file; after `dfs mount FOLDER` every program can open it"
_SPACE: Final = "`dfs df -h` shows the space of the cluster, `dfs du -h PATH` what a path takes"
_PIPES: Final = "pipe it: `dfs cat FILE | {}`"

# Words of other programs that are no verbs here, and what their users want.
ADVICE: Final[dict[str, str]] = {
    **dict.fromkeys(("download", "fetch", "pull"), "`dfs get FILE` fetches a file, `dfs get -r` a directory"),
    **dict.fromkeys(("upload", "store", "push"), "`dfs put FILE /` stores a file, `dfs put -r` a directory"),
    **dict.fromkeys(("getfacl", "setfacl"), _ACLS),
    **dict.fromkeys(("link", "symlink"), _LINKS),
    **dict.fromkeys(("stop", "shutdown", "kill", "remove", "erase", "destroy", "unlink"), _UNGUESSED),
    **dict.fromkeys(("restore", "recover", "undo"), _DELETED),
    **dict.fromkeys(("health", "check", "repair"), _HEALTH),
    **dict.fromkeys(("search", "locate"), _NAMES),
    **dict.fromkeys(("open", "view"), _PROGRAMS),
    **dict.fromkeys(("free", "space", "size"), _SPACE),
    **{name: _PIPES.format(name) for name in ("less", "more", "grep", "wc", "sort")},
    "distcp": "`dfs cp -r` copies inside the cluster, `dfs sync` from and to this machine",
    "share": "there are no links to share; who is to read needs cluster.ini and the secret",
    "edit": "`dfs get FILE`, edit it, then `dfs put -f FILE`",
    "backup": "`dfs sync dfs:/ FOLDER` fetches all files, `dfs admin export FILE` the masters' state",
    "text": "`dfs cat FILE` prints it as it is",
    "md5sum": "`dfs checksum FILE`, with --sha256 as sha256sum prints it",
    "sha256sum": "`dfs checksum --sha256 FILE`",
    "start": "`dfs up` starts a cluster on this machine",
    "info": "`dfs stat PATH` tells of a file, `dfs status` of the cluster",
}
