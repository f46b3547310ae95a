"""Build the image and run its scenarios.

This needs root, buildah, debootstrap, micromamba, podman, runc, iptables and CNI plugins.

Podman runs in private mount, network and PID namespaces, so it sees none of the machine's containers, and all that it
starts ends with the run. It leaves only its empty cgroup, libpod_parent. Arguments are passed to pytest.

If IMAGE_ARCHIVE names a Docker archive of localhost/dfs:latest, that image is tested, and none is built.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.container import image

PROGRAMS = ("buildah", "debootstrap", "ip", "iptables", "micromamba", "podman", "runc", "unshare")
COMPOSE = Path(sys.prefix, "compose/bin")  # `make container` installs Docker Compose there
# Podman's defaults fail where the limits cannot be raised, and where systemd does not run.
CONTAINERS_CONF = """\
[containers]
default_ulimits = ["nofile=16384:16384", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
[network]
network_config_dir = "/run/networks"
"""
# Arguments: the scratch directory, then the command. The shell stays as PID 1, which reaps conmon.
ENTER = """
set -e
scratch=$1; shift
mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /dev/shm; mount --bind "$scratch/lib" /var/lib
ip link set lo up
podman load --quiet --input "$scratch/image.tar"
"$@" || exit
"""


def main() -> None:
    if os.geteuid() or not all(map(shutil.which, PROGRAMS)):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="dfs-container-") as name:
        scratch = Path(name)
        if archive := os.environ.get("IMAGE_ARCHIVE"):
            shutil.copy(archive, scratch / "image.tar")
        else:
            image.build(scratch / "image.tar", name="localhost/dfs:latest", transport="docker-archive")
        (scratch / "lib").mkdir()
        (scratch / "containers.conf").write_text(CONTAINERS_CONF)
        (scratch / "storage.conf").write_text(
            f'[storage]\ndriver = "overlay"\ngraphroot = "{scratch}/storage"\nrunroot = "/run/containers"\n'
        )
        environment = {
            # Nothing else is inherited, so that no variable selects another engine or a proxy.
            "PATH": f"{COMPOSE}:{os.environ['PATH']}",
            "HOME": name,
            "CONTAINERS_CONF": f"{scratch}/containers.conf",
            "CONTAINERS_STORAGE_CONF": f"{scratch}/storage.conf",
        }
        unshare = ["unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc"]
        scenarios = sorted(Path(__file__).parent.glob("*scenarios.py"))
        pytest = [sys.executable, "-m", "pytest", "-v", f"--basetemp={scratch}/tests", *scenarios, *sys.argv[1:]]
        command = [*unshare, "sh", "-c", ENTER, "sh", scratch, *pytest]
        sys.exit(subprocess.run(command, env=environment, check=False).returncode)


if __name__ == "__main__":
    main()
