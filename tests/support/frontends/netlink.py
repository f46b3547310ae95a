"""Start a program that cannot observe the machine's network interfaces.

Chromium aborts its requests with ERR_NETWORK_CHANGED whenever an address is added or removed, which concurrent tests
with network namespaces do. It learns of that through a netlink socket, and works without one.
"""

import ctypes
import errno
import os
import platform
import socket
import struct
from concurrent.futures import ThreadPoolExecutor

SOCKET_CALL = {"x86_64": 41, "aarch64": 198}.get(platform.machine())
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, SECCOMP_MODE_FILTER = 22, 38, 2
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06  # classic BPF
NUMBER_OFFSET, FIRST_ARGUMENT_OFFSET = 0, 16  # in struct seccomp_data
RETURN_ERRNO, RETURN_ALLOW = 0x0005_0000, 0x7FFF_0000


def without_netlink(start):
    """Return `start()`, called in a thread whose child processes cannot open netlink sockets.

    Only root gets the filter. Other users' tests add no interfaces, and the filter disables Chromium's setuid sandbox.
    """
    if os.geteuid() != 0 or SOCKET_CALL is None:
        return start()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(_install_filter).result()
        return thread.submit(start).result()


def _install_filter():
    instructions = [  # (code, jump if true, jump if false, operand)
        (LOAD, 0, 0, NUMBER_OFFSET),
        (JUMP_IF_EQUAL, 0, 3, SOCKET_CALL),
        (LOAD, 0, 0, FIRST_ARGUMENT_OFFSET),
        (JUMP_IF_EQUAL, 0, 1, socket.AF_NETLINK),
        (RETURN, 0, 0, RETURN_ERRNO | errno.EAFNOSUPPORT),
        (RETURN, 0, 0, RETURN_ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in instructions))
    program = ctypes.create_string_buffer(struct.pack("HP", len(instructions), ctypes.addressof(code)))
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    for arguments in ((PR_SET_NO_NEW_PRIVS, 1, 0), (PR_SET_SECCOMP, SECCOMP_MODE_FILTER, ctypes.addressof(program))):
        if prctl(*map(ctypes.c_ulong, (*arguments, 0, 0))):
            raise OSError(ctypes.get_errno(), "cannot install the seccomp filter")
