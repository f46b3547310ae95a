"""Checks of the manual's recipes for Samba, WebDAV, NFS, restic and LUKS, including their documented limits.

The servers export /srv/dfs/projects. `OTHER` is the same directory on a second mount.
"""

import contextlib
import fcntl
from pathlib import Path

from tests.support.tools.guest import DISK, HOST_ADDRESS, IMAGE, Guest
from tests.support.tools.host import SCRATCH, blocks, daemon, sh, wait_for

EXPORTS = "guide/exports.md"
OTHER = "/mnt/other/projects"
DATA = SCRATCH / "data"
AS_USER = "setpriv --reuid=daemon --regid=daemon --clear-groups"
DROP_CACHES = "echo 3 >/proc/sys/vm/drop_caches"  # only for the guest


def expect(text: str, output: str) -> None:
    assert text in output, f"{text!r} is not in:\n{output}"


def failing(command: str) -> str:
    """Return a script that succeeds only if the command fails."""
    return f"if {command}; then echo 'unexpected success'; exit 1; fi"


def check_committed(name: str) -> None:
    sh(f"dfs cat /projects/{name} | cmp - {DATA}")


def check_locks(guest: Guest, mount_point: str) -> None:
    """A lock of the guest excludes `fcntl` locks on another mount, but not `flock`."""
    guest.sh(f"exec 3<>{mount_point}/locked; flock 3; sleep infinity &>/dev/null & echo $! >/run/holder")
    with Path(OTHER, "locked").open("r+b") as file:
        with contextlib.suppress(BlockingIOError):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            raise AssertionError("two clients hold the lock")
        sh(f"flock -n {OTHER}/locked true")
        guest.sh("kill $(cat /run/holder)")
        fcntl.lockf(file, fcntl.LOCK_EX)
        guest.sh(f"exec 3<>{mount_point}/locked; " + failing("flock -n 3"))


def samba(guest: Guest) -> None:
    def smbclient(commands: str) -> str:
        return f"smbclient //127.0.0.1/projects -U daemon%password -c '{commands}'"

    Path("/etc/samba/smb.conf").write_text(blocks(EXPORTS, "Share a directory over SMB")[0], "utf-8")
    sh("mkdir -p /run/samba /var/log/samba /var/lib/samba/private")
    sh("printf 'password\\npassword\\n' | smbpasswd -sa daemon")
    with daemon("smbd --foreground --no-process-group", port=445):
        sh(smbclient("mkdir smb; put data smb/new; rename smb/new smb/data; get smb/data back") + "; cmp data back")
        check_committed("smb/data")

        sh("dfs snapshot create /projects every-5m-20200107-0005")
        sh("dfs snapshot schedule set /projects --hourly 24 --daily 7")
        wait_for("dfs snapshot ls | grep hourly- && dfs snapshot ls | grep daily-")
        versions = sh(smbclient("allinfo locked") + " | grep ^@GMT").split()
        assert len(versions) == int(sh("dfs snapshot ls | grep -c -e ly- -e every-")), versions
        get_deleted = "get @GMT-2020.01.06-00.00.00/old/deleted -"
        expect("NT_STATUS_OBJECT_PATH_NOT_FOUND", sh(failing(smbclient(get_deleted))))
        expect("first", sh(smbclient(f"mkdir old; {get_deleted}")))
        sh(smbclient(f"get {max(versions)}/smb/data scheduled") + "; cmp data scheduled")
        expect("first", sh(smbclient("get .snapshot/monday/old/deleted -")))

        sh("echo small >small; " + smbclient("put small smb/data:a; get smb/data:a back") + "; cmp small back")
        expect("NT_STATUS", sh("head -c 20K data >large; " + failing(smbclient("put large smb/data:b"))))
        expect("NT_STATUS_ACCESS_DENIED", sh(failing(smbclient("get denied -"))))
        expect("NT_STATUS_DISK_FULL", sh(failing(smbclient("put data full/smb"))))
        sh("cmp data /srv/dfs/projects/full/smb; dfs cat /projects/full/smb | cmp - /dev/null")
        sh("rm /srv/dfs/projects/full/smb")

        guest.sh(f"""
            mkdir /mnt/smb; mount -t cifs //{HOST_ADDRESS}/projects /mnt/smb -o username=daemon,password=password
            cp {DATA} /mnt/smb/smb/linux; cmp {DATA} /mnt/smb/smb/data
        """)
        check_committed("smb/linux")
        check_locks(guest, "/mnt/smb")
        guest.sh("umount /mnt/smb")


def webdav(guest: Guest) -> None:
    url = "http://127.0.0.1:8080"
    curl = "curl -sS --fail -u alice:password"
    remote = f"--webdav-url {url} --webdav-user alice --webdav-pass $(rclone obscure password)"
    sh("htpasswd -bcB /srv/webdav.htpasswd alice password")
    with daemon(blocks(EXPORTS, "Serve a directory over WebDAV")[0].strip() + " 2>/var/log/rclone", port=8080):
        expect("401", sh(failing(f"curl -sS --fail {url}/denied")))
        sh(f"rclone {remote} copyto data :webdav:dav/new; rclone {remote} moveto :webdav:dav/new :webdav:dav/data")
        check_committed("dav/data")
        sh(f"rclone -q {remote} cat :webdav:dav/data | cmp - data")
        sh(f"ln -s data {OTHER}/dav/link; echo remote >{OTHER}/dav/remote")
        wait_for(f"{curl} {url}/dav/remote")
        for name in ("dav/link", ".snapshot/monday/old/deleted"):
            expect("404", sh(failing(f"{curl} {url}/{name}")))

        sh(failing(f"{curl} -H 'Content-Length: 1000' --max-time 3 -X PUT -d partial {url}/dav/data"))
        wait_for('test "$(dfs cat /projects/dav/data | head -c 100 | tr -d "\\0")" = partial')
        sh(f"echo old | {curl} -T - {url}/full/dav; dfs stat /projects/full/dav")
        sh(failing(f"{curl} -T data {url}/full/dav"))
        sh(failing("dfs stat /projects/full/dav"))


def nfs(guest: Guest) -> None:
    configuration, mount = blocks(EXPORTS, "Export a directory over NFS")
    Path("/etc/ganesha/ganesha.conf").write_text(configuration, "utf-8")
    sh("mkdir -p /run/ganesha /var/lib/nfs/ganesha")
    ganesha = "ganesha.nfsd -F -L /var/log/ganesha -f /etc/ganesha/ganesha.conf"
    # The working directory of a process is a file handle that the client cannot look up again.
    read_by_handle = f"{DROP_CACHES}; cmp {DATA} /proc/$(cat /run/resident)/cwd/data"
    with daemon(ganesha, port=2049):
        expect("vers=4.2", guest.sh(f"mkdir /mnt/projects; {mount} grep projects /proc/mounts"))
        guest.sh(f"""
            cd /mnt/projects; {AS_USER} mkdir nfs; cd nfs
            {AS_USER} cp {DATA} new; {AS_USER} mv new data; ls
            sleep infinity &>/dev/null & echo $! >/run/resident
        """)
        check_committed("nfs/data")
        sh(f"echo remote >{OTHER}/nfs/remote")
        guest.sh("until ls /mnt/projects/nfs | grep remote; do sleep 0.2; done")
        expect("first", guest.sh("cat /mnt/projects/.snapshot/monday/old/deleted"))
        expect("secret", guest.sh(f"{AS_USER} cat /mnt/projects/denied"))
        expect("Permission denied", guest.sh(failing(f"{AS_USER} tee /mnt/projects/denied")))
        for command in ("setfacl -m user:bin:r", "setfattr -n user.a -v b"):
            expect("not supported", guest.sh(failing(f"{AS_USER} {command} /mnt/projects/nfs/data")))
        expect("quota exceeded", guest.sh(failing(f"cp {DATA} /mnt/projects/full/nfs")))
        sh("rm /srv/dfs/projects/full/nfs")
        check_locks(guest, "/mnt/projects")
        sh("dfs mount --restart /srv/dfs")
        guest.sh(read_by_handle)
    with daemon(ganesha, port=2049):
        guest.sh(read_by_handle)
    # Other mounts take the free device numbers, up to the one that /srv/dfs had.
    sh("""
        old=$(stat -c %d /srv/dfs); dfs umount /srv/dfs
        until mount -t tmpfs tmpfs "${filler:=$(mktemp -dp /mnt)}"; test $(stat -c %d $filler) -ge $old; do :; done
        dfs mount /srv/dfs
    """)
    with daemon(ganesha, port=2049):
        expect("Stale file handle", guest.sh(failing(read_by_handle.replace(";", " &&"))))
        guest.sh(f"kill $(cat /run/resident); umount -l /mnt/projects; {mount} cmp {DATA} /mnt/projects/nfs/data")
        guest.sh("umount /mnt/projects")


def restic(guest: Guest) -> None:
    environment = "export RESTIC_REPOSITORY=$PWD/repository RESTIC_PASSWORD_FILE=$PWD/password\n"
    backup = environment + blocks("admin/backup.md", "Back up to S3 with restic")[1]
    sh(f"""
        {environment} echo password >password; restic init
        mkdir {OTHER}/restic; cd {OTHER}/restic
        cp {DATA} data; ln data hard; ln -s data soft; echo old >edited; chown bin: data; setfattr -n user.a -v b data
    """)
    sh(backup)
    sh(f"cd {OTHER}/restic; touch -r edited /run/time; echo new >edited; touch -r /run/time edited")
    expect("Files: 0 new, 1 changed,", " ".join(sh(backup).split()))
    sh(f"{environment} restic check --read-data; restic restore latest --target /srv/dfs/restored")
    differences = sh(f"rsync -aHAXnci --delete {OTHER}/ /srv/dfs/restored/mnt/backup/")
    assert not differences, differences
    sh(failing("dfs snapshot ls | grep restic"))


def luks(guest: Guest) -> None:
    variables = f"export DISK={DISK} KEY=/run/key DFS_CONFIG=/run/cluster/cluster.ini\n"
    create = blocks("admin/security.md", "LUKS under the data directories")[0]
    reopen = "\n".join(line for line in create.splitlines() if line.startswith(("cryptsetup open", "mount")))
    close = "dfs down; umount /mnt/disk1; cryptsetup close disk1"
    guest.sh(f"""
        {variables} head -c 64 /dev/urandom >$KEY
        {create}
        dfs init --directory /run/cluster --masters 127.0.0.1 --chunk-servers 127.0.0.1 --replication 1
        sed -i 's|/var/lib/dfs|/mnt/disk1/dfs|' $DFS_CONFIG
        dfs up
        echo plaintext-small >small; seq -f plaintext-large-%g 100000 >large
        dfs put small /plaintext-name; dfs put large /large
    """)
    guest.sh("cd /mnt/disk1/dfs; grep -r plaintext-name m1; grep -r plaintext-small m1; grep -rl plaintext-large c1")
    guest.sh(variables + close)
    sh(f"cryptsetup isLuks {IMAGE}; " + failing(f"tr -d '\\0' <{IMAGE} | grep -ac plaintext-"))
    guest.sh(
        f"{variables}{reopen}; dfs up; dfs cat /plaintext-name | cmp - small; dfs cat /large | cmp - large; {close}"
    )


RECIPES = {recipe.__name__: recipe for recipe in (samba, webdav, nfs, restic, luks)}
