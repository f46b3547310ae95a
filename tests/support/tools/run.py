"""Run the manual's recipes for other tools on a cluster in private mount, network and PID namespaces."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.tools import offsite, recipes
from tests.support.tools.guest import running_guest
from tests.support.tools.host import SCRATCH, sh

RECIPES = recipes.RECIPES | offsite.RECIPES
PACKAGES = {
    "smbd": "samba samba-vfs-modules",
    "smbclient": "smbclient",
    "rclone": "rclone",
    "htpasswd": "apache2-utils",
    "curl": "curl",
    "ganesha.nfsd": "nfs-ganesha nfs-ganesha-vfs",
    "mount.nfs4": "nfs-common",
    "restic": "restic",
    "rsync": "rsync",
    "setfacl": "acl",
    "setfattr": "attr",
    "cryptsetup": "cryptsetup-bin",
    "linux.uml": "user-mode-linux",
    "modprobe": "kmod",
    "ss": "iproute2",
}
# Every process in the namespaces ends when this program does.
UNSHARE = "setpriv --pdeathsig KILL unshare --mount --net --pid --fork --kill-child --mount-proc"
PRIVATE_DIRECTORIES = "/run /srv /mnt /var/log /var/lib/samba /var/cache/samba /var/lib/nfs /etc/samba /etc/ganesha"


def prepare(scratch: str) -> None:
    """Hide the machine's own state, start a cluster, and mount it twice: for the servers and as another client."""
    sh(f"for directory in {PRIVATE_DIRECTORIES}; do mount -t tmpfs -o mode=755 tmpfs $directory; done", cwd=Path("/"))
    sh(f"mkdir {SCRATCH}; mount --bind {scratch} {SCRATCH}; chmod 755 {SCRATCH}", cwd=Path("/"))
    sh("""
        ip link set lo up
        dfs up; dfs mount /srv/dfs; dfs mount /mnt/other
        head -c 5M /dev/urandom >data
        cd /srv/dfs; mkdir -m 777 projects projects/full projects/old; cd projects
        echo first >old/deleted
        echo secret >denied; setfacl -m user:daemon:- denied
        install -m 666 /dev/null locked
        dfs quota set /projects/full --bytes 1M
        dfs snapshot create /projects monday
        dfs snapshot create /projects weekly-20200106-0000
        rm -r old
    """)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("recipes", nargs="*", metavar="RECIPE", help=f"any of {', '.join(RECIPES)}; default: all")
    parser.add_argument("--scratch", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if unknown := set(arguments.recipes) - set(RECIPES):
        parser.error(f"unknown recipes: {', '.join(sorted(unknown))}")
    if arguments.scratch and os.getpid() == 1:
        prepare(arguments.scratch)
        with running_guest() as guest:
            for name in arguments.recipes or RECIPES:
                RECIPES[name](guest)
                print(f"{name}: passed", flush=True)
        return
    if os.geteuid():
        sys.exit("run this as root")
    if missing := [package for program, package in PACKAGES.items() if not shutil.which(program)]:
        sys.exit(f"programs are missing; on Debian: apt install {' '.join(missing)}")
    environ = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(SCRATCH), "LC_ALL": "C"}
    with tempfile.TemporaryDirectory(prefix="dfs-tools-") as scratch:
        command = [*UNSHARE.split(), sys.executable, "-m", __spec__.name, "--scratch", scratch, *arguments.recipes]
        sys.exit(subprocess.call(command, env=environ))


if __name__ == "__main__":
    main()
