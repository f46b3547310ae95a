"""The programs that the test needs. Kubernetes and its container runtime are unpacked into the virtual environment.

Installing Debian's containerd would start a service and replace Docker's copy, so only ordinary tools are installed.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

PREFIX = Path(sys.prefix, "kubernetes")
CNI_PLUGINS = PREFIX / "usr/lib/cni"
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
PATH = f"{PREFIX}/bin:{PREFIX}/usr/bin:{PREFIX}/usr/sbin:{sys.prefix}/bin:{SYSTEM_PATH}"
FROM_CONDA_FORGE = (
    "kubernetes-server=1.34.3",
    "kubernetes-node=1.34.3",
    "kubernetes-client=1.34.3",
    "kubernetes-helm=4.2.0",
    "etcd=3.4.16",
    "coredns=1.8.4",
)
UNPACKED_FROM_DEBIAN = ("containerd", "runc", "containernetworking-plugins", "catatonit")
INSTALLED_FROM_DEBIAN = {  # the package of each program
    "buildah": "buildah",
    "debootstrap": "debootstrap",
    "ip": "iproute2",
    "iptables": "iptables",
    "openssl": "openssl",
    "ps": "procps",
}


def install() -> None:
    """Install whatever is missing."""
    missing = [package for name, package in INSTALLED_FROM_DEBIAN.items() if not shutil.which(name, path=SYSTEM_PATH)]
    stamp, wanted = PREFIX / "packages.txt", "\n".join((*FROM_CONDA_FORGE, *UNPACKED_FROM_DEBIAN))
    if not missing and stamp.exists() and stamp.read_text() == wanted:
        return
    for installer in ("micromamba", "apt-get"):
        if not shutil.which(installer):
            sys.exit(f"{installer} is required to install Kubernetes and its container runtime")
    print(f"installing Kubernetes into {PREFIX}", flush=True)
    subprocess.run(["apt-get", "update", "-qq"], check=True)
    if missing:
        subprocess.run(["apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing], check=True)
    shutil.rmtree(PREFIX, ignore_errors=True)
    create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel=conda-forge"]
    subprocess.run([*create, "--prefix", PREFIX, *FROM_CONDA_FORGE], check=True)
    with tempfile.TemporaryDirectory() as downloads:
        shutil.chown(downloads, "_apt")  # the user that apt downloads as
        subprocess.run(["apt-get", "download", "-qq", *UNPACKED_FROM_DEBIAN], cwd=downloads, check=True)
        for package in Path(downloads).iterdir():
            subprocess.run(["dpkg-deb", "--extract", package, PREFIX], check=True)
    stamp.write_text(wanted)
