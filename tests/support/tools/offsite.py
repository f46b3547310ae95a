"""Checks of the manual's recipes for backups to an S3 store. The store is a gateway that serves /store."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from tests.support.deployment.guide import PUSH_CHANGES, push_changes_examples
from tests.support.tools.guest import Guest
from tests.support.tools.host import SCRATCH, blocks, daemon, sh
from tests.support.tools.recipes import DATA, OTHER, expect, failing

PORT = 9000
EDIT = "touch -r edited /run/time; echo {} >edited; touch -r /run/time edited"  # keeps the size and mtime
LISTED_NAMES = (" spaces ", "#comment", ";comment", "-", "back\\slash", "*[a]{b}", "é日本", os.fsdecode(b"latin\xe9"))
ESCAPED_NAMES = ("new\nline", "return\r", "symbol␊", "slash／", "．")
UNSUPPORTED_NAME = "quote\u201b"


def _with_local_store(found: list[str]) -> list[str]:
    return [block.replace("https://s3.example.com", f"http://127.0.0.1:{PORT}") for block in found]


@contextlib.contextmanager
def _store(key_name: str) -> Iterator[str]:
    """Run the gateway, and yield the commands that export its credentials."""
    sh(f"dfs mkdir -p /store; dfs key create {key_name} --path /store --rights read,list,write --env >{key_name}.env")
    with daemon(f"dfs s3 --root /store --listen 127.0.0.1:{PORT} --workers 1 &>s3.log", PORT):
        yield f"set -a; AWS_EC2_METADATA_DISABLED=true; . ./{key_name}.env; set +a\n"


def restic_s3(guest: Guest) -> None:
    variables, script, prune = _with_local_store(blocks("admin/backup.md", "Back up to S3 with restic"))
    restore, _ = _with_local_store(blocks("admin/backup.md", "Restore from restic"))
    with _store("restic") as credentials:
        environment = credentials + variables
        backup = environment + script
        sh(f"""
            {environment} echo password >$RESTIC_PASSWORD_FILE; restic init
            mkdir {OTHER}/restic-s3; cd {OTHER}/restic-s3
            cp {DATA} data; ln data hard; ln -s data soft; chown bin: data; setfattr -n user.a -v b data
            echo old | tee edited deleted $'new\\nline'
        """)
        sh(backup)
        sh(f"cd {OTHER}/restic-s3; rm deleted; echo new >created; {EDIT.format('new')}")
        expect("Files: 1 new, 1 changed,", " ".join(sh(backup).split()))
        sh(environment + prune + restore)
    differences = sh(f"rsync -aHAXnci --delete {OTHER}/ /srv/dfs/from-restic/mnt/backup/")
    assert not differences, differences


def rclone_s3(guest: Guest) -> None:
    configuration, first, later, restore, _ = _with_local_store(push_changes_examples())
    (SCRATCH / "offsite.conf").write_text(configuration, "utf-8")
    (SCRATCH / "push-changes.sh").write_bytes(PUSH_CHANGES.read_bytes())
    directory, number = Path(OTHER, "rclone-s3"), 1

    def push() -> str:
        """Push a new snapshot, check a restore, and return the requests of the push."""
        nonlocal number
        number += 1
        commands = later.replace("offsite-2", "NEW").replace("offsite-1", f"offsite-{number - 1}")
        commands = commands.replace("NEW", f"offsite-{number}")
        output = sh(f"{environment} export RCLONE_DUMP=headers RCLONE_LOG_LEVEL=DEBUG\n{commands}")
        sh(f"{environment} rm -rf /srv/dfs/from-rclone; {restore}")
        differences = _files(Path(OTHER)) ^ _files(Path("/srv/dfs/from-rclone"))
        assert not differences, sorted(differences)
        return output

    with _store("rclone") as credentials:
        environment = f"{credentials} export RCLONE_CONFIG={SCRATCH}/offsite.conf\n"
        sh(f"""
            mkdir {directory}; cd {directory}; mkdir moved to-file dir-to-link
            echo old | tee untouched edited deleted to-dir to-link {{moved,to-file,dir-to-link}}/file; ln edited hard
        """)
        sh(environment + first)
        sh(f"""
            cd {directory}; {EDIT.format("new")}; mv moved renamed; rm -r deleted to-* dir-to-link
            mkdir to-dir; echo new | tee to-file to-dir/file; ln -s edited to-link; ln -s renamed dir-to-link
            setfattr -n user.offsite -v 1 {OTHER}
        """)
        for name in LISTED_NAMES:
            Path(OTHER, name).write_bytes(b"listed")
        assert "untouched" not in push()
        assert "HTTP REQUEST" not in push()
        for name in LISTED_NAMES:
            Path(OTHER, name).unlink()
        assert "untouched" not in push()
        for index, name in enumerate(ESCAPED_NAMES):
            (directory / name).write_bytes(b"escaped")
            sh(EDIT.format(f"{index:03}"), cwd=directory)
            expect("untouched", push())
        sh(f"rm -r {directory}")
        push()
        sh(environment + failing(f"bash push-changes.sh offsite-1 offsite-{number}"))
        sh(f"touch {OTHER}/{UNSUPPORTED_NAME}; dfs snapshot create /projects unsupported")
        expect("Failed to sync", sh(environment + failing(f"bash push-changes.sh offsite-{number} unsupported")))
    sh(f"rm {OTHER}/{UNSUPPORTED_NAME}; dfs snapshot rm /projects offsite-{number} unsupported")


def _files(root: Path) -> set[tuple[Path, int, int]]:
    """Return the relative path, mtime and a hash of each regular file."""
    files = (path for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    return {(path.relative_to(root), path.stat().st_mtime_ns, hash(path.read_bytes())) for path in files}


RECIPES = {recipe.__name__: recipe for recipe in (restic_s3, rclone_s3)}
