"""A User-Mode Linux guest, which has dm-crypt and the NFS and SMB clients even if the host's kernel does not.

The guest sees the host's files read-only, and is connected to the host's network namespace by a tap device.
"""

import contextlib
import os
import subprocess
from collections.abc import Iterator

from tests.support.tools.host import SCRATCH, TIMEOUT_S, daemon, sh

HOST_ADDRESS = "192.0.2.1"
DISK = "/dev/ubda"
IMAGE = SCRATCH / "disk.img"
STATUS = "exit status:"
INIT = f"""#!/bin/bash -e
export PATH={os.environ["PATH"]} HOME=/run
mount -t proc proc /proc
mount -t sysfs sysfs /sys
for directory in /run /mnt /var/lib/nfs; do mount -t tmpfs tmpfs $directory; done
mkdir /run/lib
ln -s /usr/lib/uml/modules /run/lib/modules
printf '#!/bin/sh\\nexec /sbin/modprobe -d /run "$@"\\n' >/run/modprobe
chmod +x /run/modprobe
echo /run/modprobe >/proc/sys/kernel/modprobe
/run/modprobe dm-crypt
ip link set lo up
ip address add 192.0.2.2/24 dev vec0
ip link set vec0 up
stty raw -echo
cd /run
echo "{STATUS} 0"
while read -r script; do
    timeout -s KILL {TIMEOUT_S} bash -eo pipefail "$script" </dev/null 2>&1 && status=0 || status=$?
    printf '\\n{STATUS} %s\\n' $status
done
"""


class Guest:
    def __init__(self, kernel: subprocess.Popen[str]) -> None:
        self._kernel = kernel
        self._count = 0
        self._result("boot")

    def sh(self, script: str) -> str:
        """Run a script in the guest and return its output. It must succeed."""
        self._count += 1
        path = SCRATCH / f"guest-{self._count}.sh"
        path.write_text(script, "utf-8")
        print(path, file=self._kernel.stdin, flush=True)
        return self._result(script)

    def _result(self, script: str) -> str:
        output = ""
        for line in self._kernel.stdout:
            if line.startswith(STATUS):
                assert line.split()[-1] == "0", f"{script}\n{output}{line}"
                return output.strip()
            output += line
        raise AssertionError(f"the guest has stopped:\n{output}")


@contextlib.contextmanager
def running_guest() -> Iterator[Guest]:
    """Boot a guest whose `DISK` is the empty file `IMAGE`."""
    init = SCRATCH / "init"
    init.write_text(INIT, "utf-8")
    sh(f"""
        chmod +x {init}; rm -f {IMAGE}; truncate -s 2G {IMAGE}
        ip tuntap add tap0 mode tap; ip address add {HOST_ADDRESS}/24 dev tap0; ip link set tap0 up
    """)
    command = (
        f"env TMPDIR=/run linux.uml mem=768M loglevel=1 uml_dir=/run root=/dev/root rootfstype=hostfs ro init={init} "
        f"ubda={IMAGE} vec0:transport=tap,ifname=tap0,gro=1 con=null con0=fd:0,fd:1"
    )
    with daemon(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as kernel:
        yield Guest(kernel)
