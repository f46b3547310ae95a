"""The examples and the help topics that end the help of each command."""

from typing import Final

# For each command, the purpose and the command line of each example. The most common use comes first.
EXAMPLES: Final[dict[str, dict[str, str]]] = {
    "pwd": {"Show where relative paths start": "dfs pwd"},
    "cd": {"Resolve relative paths against /photos": "dfs cd /photos", "Return to the previous directory": "dfs cd -"},
    "ls": {
        "List a directory with sizes, newest first": "dfs ls -lht /photos",
        "Quote a pattern, so that dfs expands it": "dfs ls '/photos/*.jpg'",
    },
    "tree": {"Show two levels, with sizes": "dfs tree -L 2 -h /photos"},
    "find": {
        "Find JPEG files larger than 1 MiB": "dfs find /photos -name '*.jpg' -size +1M",
        "Find files that changed in the last hour": "dfs find / -type f -mmin -60",
        "Find the files of a user": "dfs find / -type f -user root",
        "Delete all files except the LaTeX sources": "dfs find /thesis -type f ! -name '*.tex' -delete",
    },
    "stat": {
        "Show all metadata": "dfs stat /notes.txt",
        "Print the name, size and replication factor": "dfs stat -c '%n %s %r' /notes.txt",
    },
    "du": {
        "Show the size of each top-level entry": "dfs du -h /",
        "Show one total": "dfs du -sh /photos",
        "Show who fills a directory": "dfs du --by-owner -h /photos",
    },
    "df": {"Show the free space, and what uses the rest": "dfs df -h"},
    "count": {"Show the counts and the quota, with a header": "dfs count -q -v /projects"},
    "test": {"Test for a directory in a script": "dfs test -d /photos && echo exists"},
    "checksum": {"Compare a file with its local original": "dfs checksum --sha256 /notes.txt && sha256sum notes.txt"},
    "getfattr": {"Print the attributes with their values": "dfs getfattr -d /notes.txt"},
    "put": {
        "Upload a directory as /photos": "dfs put -r photos /",
        "Replace a file": "dfs put -f notes.txt /notes.txt",
        "Upload from a pipe": "tar -cz photos | dfs put - /photos.tar.gz",
    },
    "get": {
        "Download a file into the current directory": "dfs get /photos/cat.jpg",
        "Download a directory under another name": "dfs get -r /photos copy",
    },
    "sync": {
        "Upload what changed": "dfs sync photos dfs:/photos",
        "Preview a download that also deletes local files": "dfs sync --delete --dry-run dfs:/photos copy",
        "Keep deleted and replaced files next to the target": "dfs sync --delete --backup-dir ../old dfs:/photos copy",
    },
    "append": {
        "Append a local file": "dfs append more.txt /notes.txt",
        "Append lines to a file that other machines append to": "echo started | dfs append --lines - /events.log",
    },
    "cat": {"Search a file without saving it": "dfs cat /events.log | grep started"},
    "head": {"Print the first five lines": "dfs head -n 5 /events.log"},
    "tail": {"Print the last 20 lines, then follow the file": "dfs tail -n 20 -f /events.log"},
    "watch": {"Report existing and new files": "dfs watch --initial /photos"},
    "lock": {"Run a job unless another machine is running it": "dfs lock -n /report.lock -- ./report.sh"},
    "mkdir": {"Create a directory and its parents": "dfs mkdir -p /projects/site/drafts"},
    "rmdir": {"Remove a directory only if it is empty": "dfs rmdir /projects/site/drafts"},
    "rm": {
        "Move a directory to the trash": "dfs rm -r /photos/2024",
        "Move matching files to the trash": "dfs rm '/projects/*.tmp'",
    },
    "cp": {
        "Copy a directory without using more space": "dfs cp -r /photos /photos-copy",
        "Copy it with its times and hard links": "dfs cp -a /photos /photos-exact",
    },
    "mv": {"Rename a file, unless the new name exists": "dfs mv -n /draft.txt /final.txt"},
    "touch": {
        "Create an empty file": "dfs touch /ready",
        "Set a modification time": "dfs touch -d 2024-02-29T12:00 /notes.txt",
    },
    "chmod": {"Make a tree readable by all, and writable by its owner": "dfs chmod -R u=rwX,go=rX /projects"},
    "chown": {"Give a tree to user 1000 and group 100": "dfs chown -R 1000:100 /projects"},
    "chgrp": {"Give a tree to group 100": "dfs chgrp -R 100 /projects"},
    "ln": {"Create /latest as a symbolic link to notes.txt": "dfs ln -s notes.txt /latest"},
    "setfattr": {
        "Set an attribute": "dfs setfattr -n user.author -v Ada /notes.txt",
        "Remove it": "dfs setfattr -x user.author /notes.txt",
    },
    "truncate": {"Set the size to 1 GiB": "dfs truncate -s 1G /disk.img"},
    "concat": {"Append two files to /all.log, and keep them": "dfs concat --keep /all.log /monday.log /tuesday.log"},
    "compact": {"Defragment a file after many small writes": "dfs compact /disk.img"},
    "setrep": {"Keep two replicas of each file, and wait for the change": "dfs setrep -R -w 2 /archive"},
    "erasure set": {
        "Store 1.5 bytes per byte; needs six chunk servers": "dfs erasure set /archive 4+2",
        "Convert only data that is at least a week old": "dfs erasure set /archive 4+2 --after 7d",
    },
    "erasure ls": {"Show the progress of the conversion": "dfs erasure ls -h"},
    "erasure unset": {"Return a directory to replication": "dfs erasure unset /archive"},
    "snapshot create": {"Save the current state as /projects/.snapshot/monday": "dfs snapshot create /projects monday"},
    "snapshot ls": {"List all snapshots": "dfs snapshot ls -h"},
    "snapshot du": {"Show how much space removing each snapshot would free": "dfs snapshot du -h"},
    "snapshot diff": {"Show what changed since a snapshot": "dfs snapshot diff /projects monday"},
    "snapshot restore": {
        "Restore one file": "dfs snapshot restore /projects monday plan.txt",
        "Restore the whole directory": "dfs snapshot restore /projects monday",
    },
    "snapshot rm": {"Delete a snapshot permanently": "dfs snapshot rm /projects monday"},
    "snapshot schedule set": {
        "Keep 24 hourly and 7 daily snapshots": "dfs snapshot schedule set /projects --hourly 24 --daily 7",
        "Take one every five minutes, and keep 12": "dfs snapshot schedule set /projects --every 5m --keep 12",
    },
    "snapshot schedule ls": {"Show when the next snapshots are due": "dfs snapshot schedule ls"},
    "snapshot schedule rm": {"Stop taking snapshots, and keep the existing ones": "dfs snapshot schedule rm /projects"},
    "snapshot pull": {
        "Mirror /projects of the cluster of site-a.key": "dfs snapshot pull --from site-a.key /projects /mirror",
        "Keep pulling new snapshots": "dfs snapshot pull --from site-a.key --follow /projects /mirror",
    },
    "snapshot promote": {"Use a mirror after its source is lost": "dfs snapshot promote /mirror"},
    "snapshot mirrors": {"Show how far each mirror is behind its source": "dfs snapshot mirrors"},
    "quota set": {"Allow 100 GiB of files with three replicas": "dfs quota set /projects --bytes 300G"},
    "quota clear": {"Remove only the limit on bytes": "dfs quota clear /projects --bytes"},
    "quota ls": {"Show all quotas and their usage": "dfs quota ls -h"},
    "versions set": {
        "Keep replaced and deleted files for 30 days": "dfs versions set /projects --keep 30d",
        "Protect backups from their own key": "dfs versions set /backups --keep 30d --lock governance --retain 90d",
    },
    "versions lock": {"Lock existing backups, and extend their locks": "dfs versions lock /backups"},
    "versions ls": {
        "List the versions of a file": "dfs versions ls /projects/plan.txt",
        "Find a deleted file": "dfs versions ls -r /projects",
    },
    "versions restore": {
        "Undo the last change of a file": "dfs versions restore /projects/plan.txt",
        "Show what a rollback would change": "dfs versions restore /projects --at 2027-01-31T12:00 --dry-run",
        "Roll a directory back": "dfs versions restore /projects --at 2027-01-31T12:00",
    },
    "versions rm": {"Permanently delete the old versions of a tree": "dfs versions rm --skip-trash /projects/build"},
    "undelete": {
        "Restore a deleted directory": "dfs undelete /photos/2024",
        "Restore entry 7 of `dfs trash ls`": "dfs undelete /notes.txt --id 7",
    },
    "trash ls": {"Show what was deleted from a directory": "dfs trash ls -h /photos"},
    "trash empty": {"Permanently delete entry 7 of `dfs trash ls`": "dfs trash empty 7"},
    "expunge": {"Permanently delete entries 7 and 8 of `dfs trash ls`": "dfs expunge 7 8"},
    "serve": {"Serve the bucket `photos`, with the data in ~/storage": "dfs serve ~/storage --bucket photos"},
    "server": {"With MINIO_ROOT_USER and MINIO_ROOT_PASSWORD set": "dfs server /data --console-address :9001"},
    "up": {"Start all nodes that are not running": "dfs up", "Start one node": "dfs up c1"},
    "down": {"Stop all nodes": "dfs down", "Restart one node": "dfs down c1 && dfs up c1"},
    "init": {"Configure three machines": "dfs init --masters host1,host2,host3 --chunk-servers host1,host2,host3"},
    "install": {
        "Show the steps without performing them": "dfs install -n",
        "As root, in the directory of cluster.ini": "dfs install",
    },
    "mount": {
        "Mount the whole cluster": "dfs mount ~/files",
        "Mount one directory read-only": "dfs mount -o ro --path /photos ~/photos",
    },
    "umount": {
        "Commit pending writes and unmount": "dfs umount ~/files",
        "Unmount while the cluster is down": "dfs umount --force ~/files",
    },
    "s3": {
        "Serve clients on this machine": "dfs s3",
        "Serve other machines over HTTPS": "dfs s3 --listen 0.0.0.0:9000 --certificate s3.crt --private-key s3.key",
    },
    "s3-check": {
        "Check a MinIO bucket before copying it": "mc ls --recursive --json old/photos | dfs s3-check --format mc -"
    },
    "web": {"Start the dashboard": "dfs web", "Print a new login link for a running dashboard": "dfs web --link"},
    "status": {
        "Show the health of all nodes": "dfs status",
        "Print only the verdict": "dfs status --json | jq -r .health",
    },
    "fsck": {
        "List the files that lack replicas": "dfs fsck",
        "Also read every replica and verify its checksums": "dfs fsck --verify /photos",
    },
    "explain": {"Show which servers hold a file": "dfs explain /photos/cat.jpg"},
    "doctor": {
        "Find out why the cluster is not healthy": "dfs doctor",
        "In a script, fail on warnings too": "dfs doctor -q --strict",
    },
    "key create": {
        "Give a user a directory": "dfs key create ada --path /ada --rights read,list,write -o ada.key",
        "Print read-only S3 credentials for one bucket": "dfs key create app --path /photos --rights read,list --env",
    },
    "key grant": {
        "Let a user read a project with the same key": "dfs key grant ada /projects/atlas --rights read,list",
        "End that access": "dfs key grant ada /projects/atlas --remove",
    },
    "key rotate": {"Replace a leaked key and its file": "dfs key rotate ada -f -o ada.key"},
    "key enable": {"Enable two keys after a restore": "dfs key enable ada app"},
    "key revoke": {"End a user's access, and keep the files": "dfs key revoke ada"},
    "key ls": {"Show who has access to which directory": "dfs key ls"},
    "admin decommission": {
        "Show what draining a server would copy": "dfs admin decommission c4 --plan",
        "Drain it, and wait until it is safe to power off": "dfs admin decommission c4 --wait",
    },
    "admin maintenance": {
        "Before rebooting a server": "dfs admin maintenance on c3 --for 20m",
        "After it is back": "dfs admin maintenance off c3",
    },
    "admin remove": {"Unregister a server that is drained and stopped": "dfs admin remove c4"},
    "admin balance": {
        "Show what would move": "dfs admin balance --plan",
        "Balance until usage differs by at most 5 points": "dfs admin balance --threshold 5",
    },
    "admin drain-disk": {"Empty one disk of c1, and wait": "dfs admin drain-disk c1 /srv/disk2/dfs --wait"},
    "admin delete-strays": {"Show what would be deleted": "dfs admin delete-strays --plan"},
    "admin add-master": {"Add m4, which is running and listed in cluster.ini": "dfs admin add-master m4"},
    "admin remove-master": {"Remove m1 before retiring its machine": "dfs admin remove-master m1"},
    "admin move-master": {
        "Record that m2 now runs on host4": "dfs admin move-master m2 --address host4:7401 --raft-address host4:7411"
    },
    "admin accept-rollback": {
        "First look for a newer copy of the metadata": "dfs admin recover",
        "Only if you do not want that copy": "dfs admin accept-rollback",
    },
    "admin backup": {
        "Back up the metadata now": "dfs admin backup",
        "Check that the newest backup can be restored": "dfs admin backup --verify",
    },
    "admin delegations": {"Show which mounts may have unsent changes": "dfs admin delegations"},
    "admin export": {"Save the metadata to a local file": "dfs admin export metadata.jsonl"},
    "admin import": {
        "Check an export without changing anything": "dfs admin import --verify metadata.jsonl",
        "Import it into this machine's stopped masters": "dfs admin import metadata.jsonl",
    },
    "admin recover": {
        "Find the newest copy of the metadata": "dfs admin recover",
        "Include an export in the comparison": "dfs admin recover metadata.jsonl",
    },
    "admin restore": {
        "List the backups on the chunk servers": "dfs admin restore --list",
        "Rebuild this machine's stopped masters from the newest": "dfs admin restore",
    },
    "admin report": {
        "Show the disks and the load of every chunk server": "dfs admin report",
        "Show only dead servers": "dfs admin report -dead",
    },
    "admin reset-time": {"Show how far the cluster time is ahead": "dfs admin reset-time --plan"},
    "admin settings save": {
        "Save the settings, replacing the previous file": "dfs admin settings save -f settings.json"
    },
    "admin settings apply": {
        "Show how the cluster differs from the file": "dfs admin settings apply settings.json --plan",
        "Apply it, and write the new key files to ./keys": "dfs admin settings apply settings.json --key-dir keys",
    },
    "admin seal": {"Seal the records that were appended to a file": "dfs admin seal /events.log"},
    "admin repack": {"Reclaim space after deleting many small files": "dfs admin repack /photos"},
    "admin masters": {
        "Show the leader and the lag of each follower": "dfs admin masters",
        "Check that all masters hold the same state": "dfs admin masters --verify",
    },
    "admin transfer-leader": {"Make m2 the leader": "dfs admin transfer-leader m2"},
    "admin checkpoint": {"Shorten the next startup of every master": "dfs admin checkpoint --all"},
    "admin finish-upgrade": {
        "Check that all nodes are upgraded": "dfs admin finish-upgrade --plan",
        "Enable the new features; this cannot be undone": "dfs admin finish-upgrade",
    },
    "secret status": {"Check that every node has the current secret file": "dfs secret status"},
    "secret add": {"Step 1: add a secret, then copy the file to all machines": "dfs secret add"},
    "secret use": {"Step 2: switch to the new secret, then copy the file again": "dfs secret use 1"},
    "secret drop": {"Step 3: drop the old secret, then copy the file again": "dfs secret drop 0"},
    "chaos plan": {"Show the faults of a five-minute run on your cluster": "dfs chaos plan --for 5m --seed 5"},
    "chaos run": {
        "Test a temporary cluster, and save the report": "dfs chaos run --throw-away --for 40s --report chaos-report"
    },
    "chaos undo": {"Show what a killed run left behind": "dfs chaos undo --list", "Clean it up": "dfs chaos undo"},
    "chaos report": {"Print a saved report again": "dfs chaos report chaos-report"},
    "master": {"Run the master of the section [master:m1]": "dfs master --name m1 --config /etc/dfs/cluster.ini"},
    "chunk": {"Run the chunk server of the section [chunk:c1]": "dfs chunk --name c1 --config /etc/dfs/cluster.ini"},
    "login": {"Use the key file from your administrator": "dfs login ada.key"},
    "logout": {"Delete the saved key from this machine": "dfs logout"},
    "config": {
        "Show each setting and where it comes from": "dfs config",
        "Upload with two replicas by default": "dfs config replication 2",
        "Return to the cluster's default": "dfs config --unset replication",
    },
    "completion": {"Enable completion in the current bash": "source <(dfs completion bash)"},
    "help": {
        "Show the help of a subcommand": "dfs help snapshot restore",
        "Look up a task": "dfs help replace a disk",
        "Search all commands and pages": "dfs help rename a file",
        "Read a guide": "dfs help backup",
        "Read only the sections of a guide about disks": "dfs help servers disk",
        "Read a reference page": "dfs help reference/mount",
    },
    "version": {"Print only the version of dfs": "dfs version --json | jq -r .version"},
    "moveFromLocal": {"Upload a file, then remove the local one": "dfs moveFromLocal scan.pdf /archive"},
    "getmerge": {"Download matching files as one": "dfs getmerge '/*.log' all.log"},
}

# A command with subcommands shows the first example of each of these.
_MAIN_SUBCOMMANDS: Final = {
    "erasure": ("set", "ls"),
    "snapshot": ("create", "ls", "restore"),
    "snapshot schedule": ("set", "ls"),
    "versions": ("set", "ls", "restore"),
    "quota": ("set", "ls"),
    "trash": ("ls", "empty"),
    "key": ("create", "ls"),
    "admin": ("report", "decommission", "backup"),
    "admin settings": ("save", "apply"),
    "secret": ("add", "use", "drop"),
    "chaos": ("run", "plan"),
}

# For each topic, the commands whose help names it. A subcommand that is not listed has the topics of its parent.
_COMMANDS_BY_TOPIC: Final = {
    "files": [
        "pwd",
        "cd",
        "ls",
        "tree",
        "find",
        "stat",
        "test",
        "checksum",
        "getfattr",
        "put",
        "get",
        "sync",
        "append",
        "cat",
        "head",
        "tail",
        "watch",
        "mkdir",
        "rmdir",
        "cp",
        "mv",
        "touch",
        "chmod",
        "chown",
        "chgrp",
        "ln",
        "setfattr",
        "truncate",
        "concat",
        "moveFromLocal",
        "getmerge",
    ],
    "space": ["du", "df", "count", "compact", "setrep", "erasure", "snapshot du", "admin balance", "admin repack"],
    "mounting": ["lock", "mount", "umount"],
    "undo": ["rm", "versions", "snapshot", "undelete", "trash", "expunge"],
    "backup": ["snapshot pull", "snapshot mirrors", "admin", "admin backup", "admin export", "admin settings"],
    "users": ["quota", "key", "login", "logout"],
    "connect": ["login", "logout", "config"],
    "one-machine": ["serve"],
    "tutorial": ["up"],
    "servers": [
        "down",
        "admin",
        "admin decommission",
        "admin maintenance",
        "admin remove",
        "admin drain-disk",
        "admin add-master",
        "admin remove-master",
        "admin move-master",
        "admin masters",
        "admin transfer-leader",
        "admin checkpoint",
    ],
    "cluster": ["init", "install", "master", "chunk"],
    "s3-gateway": ["s3"],
    "s3-clients": ["s3"],
    "from-minio": ["server", "s3-check"],
    "dashboard": ["web"],
    "monitor": ["status", "fsck", "explain", "doctor", "admin report", "chaos"],
    "recovery": [
        "key enable",
        "admin",
        "admin delete-strays",
        "admin accept-rollback",
        "admin import",
        "admin recover",
        "admin restore",
        "admin seal",
        "snapshot promote",
    ],
    "upgrade": ["admin finish-upgrade", "version"],
    "security": ["secret"],
    "reference/configuration": ["config"],
    "reference/cli": ["completion"],
    "topics": ["help"],
    "reference/mount": ["admin delegations"],
    "reference/deployment": ["admin reset-time"],
}


def examples_of(command: str) -> dict[str, str]:
    """Return the command lines by purpose for a command such as `trash ls`."""
    if command in _MAIN_SUBCOMMANDS:
        return dict(next(iter(EXAMPLES[f"{command} {name}"].items())) for name in _MAIN_SUBCOMMANDS[command])
    return EXAMPLES.get(command, {})


def topics_of(command: str) -> list[str]:
    """Return the names of the topics that describe a command."""
    topics = [topic for topic, commands in _COMMANDS_BY_TOPIC.items() if command in commands]
    parent = command.rpartition(" ")[0]
    return topics_of(parent) if parent and not topics else topics
