"""Build deploy/Containerfile with buildah, on a base from debootstrap. This needs root, but no image registry.

The Debian mirror, the package index and its CA certificates are those that the machine is configured with.
"""

from __future__ import annotations

import argparse
import ast
import fcntl
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import platformdirs

ROOT = Path(__file__).parents[3]
CONTAINERFILE = ROOT / "deploy/Containerfile"
CACHE = platformdirs.user_cache_path("dfs-container")
NAME = "localhost/dfs:test"
# Like Debian's slim images, the base has no documentation or translations.
SLIM = ("/usr/share/doc/*", "/usr/share/info/*", "/usr/share/locale/*", "/usr/share/man/*")


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def buildah(cache: Path) -> list[str]:
    """Return the command that runs buildah on the private storage in `cache`."""
    return ["buildah", f"--root={cache}/storage", f"--runroot={cache}/run", "--storage-driver=overlay"]


def debian_suite() -> str:
    """Return the Debian release of the Containerfile's default base."""
    return re.search(r"^ARG BASE=debian:(\w+)-slim$", CONTAINERFILE.read_text(), re.MULTILINE)[1]


def debian_mirror() -> list[str]:
    """Return the machine's Debian mirror. On another distribution, return nothing, for debootstrap's default."""
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian")
    return output_of(*query).split()[:1]


def pip_options() -> list[str]:
    """Return the options that give pip in the build stage the index and the CA certificates of the machine's pip."""
    lines = output_of(sys.executable, "-m", "pip", "config", "list").splitlines()
    settings = {key: ast.literal_eval(value) for key, _, value in (line.partition("=") for line in lines)}
    index, certificates = (
        settings.get(f":env:.{key}") or settings.get(f"global.{key}") for key in ("index-url", "cert")
    )
    options = [f"--build-arg=PIP_INDEX_URL={index}"] if index else []
    if certificates:
        options += [f"--volume={certificates}:/run/pip-ca.pem:ro", "--build-arg=PIP_CERT=/run/pip-ca.pem"]
    return options


def build_base(cache: Path) -> str:
    """Return the name of a minimal Debian image, which is created if the cache does not have it."""
    suite = debian_suite()
    name = f"localhost/debootstrap:{suite}"
    if name in output_of(*buildah(cache), "images", "--format={{.Name}}:{{.Tag}}").split():
        return name
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        root = Path(scratch, "root")
        # In a mount namespace, so that an interrupted debootstrap leaves nothing mounted.
        output_of("unshare", "--mount", "debootstrap", "--variant=minbase", suite, root, *debian_mirror())
        (root / "etc/dpkg/dpkg.cfg.d/slim").write_text("".join(f"path-exclude {pattern}\n" for pattern in SLIM))
        unwanted = (*SLIM, "/var/cache/apt/*", "/var/lib/apt/lists/*", "/var/log/bootstrap.log", "/dev/*")
        from_machine = ("/etc/hostname", "/etc/resolv.conf")
        output_of("rm", "-rf", *(path for pattern in (*unwanted, *from_machine) for path in root.glob(pattern[1:])))
        container = output_of(*buildah(cache), "from", "scratch")
        output_of(*buildah(cache), "add", "--quiet", container, root, "/")
        output_of(*buildah(cache), "commit", "--quiet", "--rm", container, name)
    return name


def build(archive: Path, *, name: str = NAME, transport: str = "oci-archive", cache: Path = CACHE) -> Path:
    """Build the image from the working tree, write it to the tar file `archive` under `name`, and return that path.

    The OCI format has no health check; the transport `docker-archive` keeps it. `cache` keeps the base and the layers.
    """
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        options = ["--layers", "--format=docker", "--isolation=chroot", "--pull-never", *pip_options()]
        options += [f"--build-arg=BASE={build_base(cache)}", f"--file={CONTAINERFILE}", f"--tag={name}"]
        subprocess.run([*buildah(cache), "build", *options, ROOT], check=True)
        archive.unlink(missing_ok=True)
        output_of(*buildah(cache), "push", "--quiet", "--disable-compression", name, f"{transport}:{archive}:{name}")
    return archive


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("archive", type=Path, help="the OCI archive to write")
    parser.add_argument("--name", default=NAME, help="the name of the image (default: %(default)s)")
    arguments = parser.parse_args()
    if os.geteuid():
        sys.exit(__doc__)
    build(arguments.archive.absolute(), name=arguments.name)


if __name__ == "__main__":
    main()
