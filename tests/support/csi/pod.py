"""Runs file operations as the users of a pod, and prints their results as JSON: `pod.py MODE SCENARIO DIRECTORY...`.

With the mode `mapped`, the pod has a user namespace and ID-mapped mounts, as a container runtime makes them for
`hostUsers: false`. With `nested`, it has only the namespace, like a rootless container inside an ordinary pod. With
`host`, it has neither. The working directory is the first DIRECTORY.
"""

import contextlib
import ctypes
import errno
import fcntl
import json
import os
import socket
import stat
import struct
import subprocess
import sys
from pathlib import Path

FIRST_HOST_ID, ID_COUNT = 100_000, 65_536
FS_GROUP = 2000
USERS = {  # UID, GID and supplementary groups
    "root": (0, 0, []),
    "owner": (1000, 1000, []),
    "owner in fsGroup": (1000, 1000, [FS_GROUP]),
    "owner with fsGroup as GID": (1000, FS_GROUP, []),
    "other": (1001, 1001, [FS_GROUP]),
}
ACCESS_ACL, DEFAULT_ACL = "system.posix_acl_access", "system.posix_acl_default"
RACED_FILES = 50
_MS_REC_PRIVATE = 0x44000
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442
_AT_FDCWD, _AT_EMPTY_PATH, _OPEN_TREE_CLONE, _MOVE_MOUNT_F_EMPTY_PATH, _MOUNT_ATTR_IDMAP = -100, 0x1000, 1, 4, 0x100000
_RENAME_WHITEOUT = 4
_libc = ctypes.CDLL(None, use_errno=True)


def _checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _new_user_namespace():
    with subprocess.Popen(["unshare", "--user", "sh", "-c", "echo; cat"], stdin=-1, stdout=-1) as holder:
        holder.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{holder.pid}/{name}").write_text(f"0 {FIRST_HOST_ID} {ID_COUNT}")
        return os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY)


def _map_ids(directory, namespace):
    tree = _checked(_libc.syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(directory), _OPEN_TREE_CLONE))
    wanted = struct.pack("4Q", _MOUNT_ATTR_IDMAP, 0, 0, namespace)
    _checked(_libc.syscall(_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH, wanted, ctypes.c_size_t(len(wanted))))
    _checked(_libc.syscall(_MOVE_MOUNT, tree, b"", _AT_FDCWD, os.fsencode(directory), _MOVE_MOUNT_F_EMPTY_PATH))


def _enter(mode, directories):
    """Become root of the pod. Return descriptors of the directories, whose paths it may be unable to search."""
    namespace = None if mode == "host" else _new_user_namespace()
    if mode == "mapped":
        os.unshare(os.CLONE_NEWNS)
        _checked(_libc.mount(None, b"/", None, ctypes.c_ulong(_MS_REC_PRIVATE), None))
        for directory in directories:
            _map_ids(directory, namespace)
    descriptors = [os.open(directory, os.O_PATH) for directory in directories]
    os.fchdir(descriptors[0])
    if namespace is not None:
        os.setns(namespace, os.CLONE_NEWUSER)
    _become("root")
    return descriptors


def _become(user):
    uid, gid, groups = USERS[user]
    os.setgroups(groups)
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)


def _outcome(operation, *arguments):
    try:
        return operation(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]


def _start(user, operation, *arguments):
    """Run an operation in a new process. Return a function that waits for its outcome."""
    reader, writer = os.pipe()
    if not (child := os.fork()):
        try:
            _become(user)
            os.write(writer, repr(_outcome(operation, *arguments)).encode())
        finally:
            os._exit(0)
    os.close(writer)

    def wait():
        os.waitpid(child, 0)
        with os.fdopen(reader) as pipe:
            return pipe.read() or sys.exit(f"an operation of {user} has crashed")

    return wait


def _acl(user):
    entries = (1, 7, -1), (2, 7, user), (4, 5, -1), (0x10, 7, -1), (0x20, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


@contextlib.contextmanager
def _opened(path, flags):
    descriptor = os.open(path, flags, 0o666)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _write(path, flags=0):
    with _opened(path, os.O_WRONLY | flags) as descriptor:
        return os.write(descriptor, b"data")


def _allocate(path):
    with _opened(path, os.O_WRONLY) as descriptor:
        os.posix_fallocate(descriptor, 0, 100)


def _create_temporary(path):
    with _opened(path, os.O_WRONLY | os.O_TMPFILE) as descriptor:
        return os.fstat(descriptor)[stat.ST_UID : stat.ST_GID + 1]


def _lock(path):
    """Return the outcomes of a second attempt at each kind of lock."""
    with _opened(path, os.O_RDWR) as first, _opened(path, os.O_RDWR) as second:
        fcntl.flock(first, fcntl.LOCK_EX)
        fcntl.lockf(first, fcntl.LOCK_EX)
        whole_file = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0)
        return (
            _outcome(fcntl.flock, second, fcntl.LOCK_EX | fcntl.LOCK_NB),
            _outcome(fcntl.fcntl, second, fcntl.F_OFD_SETLK, whole_file),
        )


def _rename_with_whiteout(path):
    _checked(_libc.renameat2(_AT_FDCWD, os.fsencode(path), _AT_FDCWD, os.fsencode(f"{path} renamed"), _RENAME_WHITEOUT))


def _set_and_get(path, name, value):
    os.setxattr(path, name, value)
    return os.getxattr(path, name)


def _inherit_acl(path):
    os.setxattr(path, DEFAULT_ACL, _acl(1001))
    _write(f"{path}/new", os.O_CREAT)
    return os.getxattr(f"{path}/new", ACCESS_ACL)


FILE, SHARED_DIRECTORY = stat.S_IFREG | 0o664, stat.S_IFDIR | 0o2775
SET_IDS, SETGID = stat.S_IFREG | 0o6775, stat.S_IFREG | 0o2666
OPERATIONS = {  # the mode of the entry that each one gets, whose owner is 1000 and whose group is the fsGroup
    "create": (SHARED_DIRECTORY, lambda path: _write(f"{path}/new", os.O_CREAT)),
    "create without setgid": (stat.S_IFDIR | 0o777, lambda path: _write(f"{path}/new", os.O_CREAT)),
    "mkdir": (SHARED_DIRECTORY, lambda path: Path(path, "new").mkdir()),
    "symlink": (SHARED_DIRECTORY, lambda path: Path(path, "new").symlink_to("target")),
    "mkfifo": (SHARED_DIRECTORY, lambda path: os.mkfifo(f"{path}/new")),
    "O_TMPFILE": (SHARED_DIRECTORY, _create_temporary),
    "chmod directory": (SHARED_DIRECTORY, lambda path: Path(path).chmod(0o2770)),
    "chown directory": (SHARED_DIRECTORY, lambda path: os.chown(path, -1, 1000)),
    "directory ACL": (SHARED_DIRECTORY, lambda path: _set_and_get(path, ACCESS_ACL, _acl(1001))),
    "default ACL": (SHARED_DIRECTORY, _inherit_acl),
    "O_CREAT of an existing file": (stat.S_IFREG | 0o600, lambda path: _write(path, os.O_CREAT)),
    "chmod": (FILE, lambda path: Path(path).chmod(0o600)),
    "chown": (SET_IDS, lambda path: os.chown(path, 1001, 1001)),
    "chgrp": (SET_IDS, lambda path: os.chown(path, -1, FS_GROUP)),
    "chown to nothing": (SET_IDS, lambda path: os.chown(path, -1, -1)),
    "write": (SET_IDS, _write),
    "write without group execution": (SETGID, _write),
    "O_TRUNC": (SET_IDS, lambda path: _write(path, os.O_TRUNC)),
    "truncate": (SET_IDS, lambda path: os.truncate(path, 1)),
    "fallocate": (SET_IDS, _allocate),
    "utime": (FILE, os.utime),
    "link": (FILE, lambda path: os.link(path, f"{path} link")),
    "rename": (FILE, lambda path: Path(path).rename(f"{path} renamed")),
    "whiteout": (FILE, _rename_with_whiteout),
    "unlink": (FILE, os.unlink),
    "file ACL": (FILE, lambda path: _set_and_get(path, ACCESS_ACL, _acl(1001))),
    "set user xattr": (FILE, lambda path: _set_and_get(path, "user.name", b"value")),
    "set trusted xattr": (FILE, lambda path: _set_and_get(path, "trusted.name", b"value")),
    "get trusted xattr": (FILE, lambda path: os.getxattr(path, "trusted.given")),
    "list xattrs": (FILE, os.listxattr),
    "lock": (FILE, _lock),
}
CASES = {f"{name} by {user}": (user, *operation) for name, operation in OPERATIONS.items() for user in USERS}


def _describe(path):
    found = os.lstat(path)
    return f"{found.st_mode:o} {found.st_uid}:{found.st_gid}"


def operations(_directories):
    """Return the outcome of each case, and the modes and owners that it leaves."""
    return {
        path: [_start(user, operation, path)(), _outcome(_describe, path), _outcome(_describe, f"{path}/new")]
        for path, (user, _, operation) in CASES.items()
    }


def race(directories):
    """Create the same files through each mount at once, as a user and as root."""

    def create_all(directory, peer):
        os.fchdir(directory)
        outcomes = set()
        for number in range(RACED_FILES):
            peer.send(b"x")  # a barrier
            peer.recv(1)
            outcomes.add(_outcome(_write, str(number), os.O_CREAT))
        return outcomes

    first, second = socket.socketpair()
    waits = _start("owner", create_all, directories[0], first), _start("root", create_all, directories[1], second)
    return [wait() for wait in waits]


def control(_directories):
    """Read an attribute that is only for the administrator of the node."""
    return {user: _start(user, os.getxattr, ".", "system.dfs.unstored")() for user in ("root", "owner")}


def idle(_directories):
    print("ready", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    os.umask(0)
    scenario = {"operations": operations, "race": race, "control": control, "idle": idle}[sys.argv[2]]
    print(json.dumps(scenario(_enter(sys.argv[1], sys.argv[3:]))))
