"""Build deploy/Containerfile with buildah. This needs root, but no image registry.

The base is Debian from debootstrap, with Python from conda-forge.

The Debian mirror, the package index and its CA certificates are those that the machine is configured with. They are
mounted or passed during the build, and the image does not record them.

A release is built with `--pull`, on the Containerfile's default base. Unlike the one from debootstrap, that base has
Debian's security updates, and the apt sources that a derived image needs.
"""

import argparse
import ast
import fcntl
import os
import re
import shutil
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
PYTHON_PREFIX = "/opt/python"  # in /usr/local, the libraries that come with it would replace those of Debian
CONDA_PLATFORMS = {"amd64": "linux-64", "arm64": "linux-aarch64"}


def output_of(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def buildah(cache: Path) -> list[str]:
    """Return the command that runs buildah on the private storage in `cache`."""
    return ["buildah", f"--root={cache}/storage", f"--runroot={cache}/run", "--storage-driver=overlay"]


def default_base() -> tuple[str, str]:
    """Return the Python version and the Debian release of the Containerfile's default base."""
    return re.search(r"^ARG BASE=python:([\d.]+)-slim-(\w+)$", CONTAINERFILE.read_text(), re.MULTILINE).groups()


def debian_mirror() -> str:
    """Return $DEBIAN_MIRROR, or else the Debian mirror that the machine's apt uses."""
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian")
    mirrors = os.environ.get("DEBIAN_MIRROR", "").split() or (shutil.which("apt-get") and output_of(*query).split())
    if not mirrors:
        sys.exit("apt knows no Debian mirror; run `apt-get update`, or set DEBIAN_MIRROR to the URL of one")
    return mirrors[0]


def mirror_options(scratch: Path) -> list[str]:
    """Return the options that give the build the machine's Debian mirror, and its pip's index and CA certificates."""
    sources, mounted = scratch / "sources.list", scratch / "mnt"
    _, suite = default_base()
    sources.write_text(f"deb {debian_mirror()} {suite} main\n")
    mounted.mkdir()
    # Both mount points exist in the base, so the build leaves no trace of them.
    options = [f"--volume={sources}:/etc/apt/sources.list:ro", f"--volume={mounted}:/mnt:ro"]
    lines = output_of(sys.executable, "-m", "pip", "config", "list").splitlines()
    settings = {key: ast.literal_eval(value) for key, _, value in (line.partition("=") for line in lines)}
    index, certificates = (
        settings.get(f":env:.{key}") or settings.get(f"global.{key}") for key in ("index-url", "cert")
    )
    if index:
        options.append(f"--build-arg=PIP_INDEX_URL={index}")
    if certificates:
        shutil.copy(certificates, mounted / "ca.pem")
        options.append("--build-arg=PIP_CERT=/mnt/ca.pem")
    return options


def native_architecture() -> str:
    return output_of("dpkg", "--print-architecture")


def install_python(root: Path, version: str, architecture: str) -> None:
    """Install Python below `root` as the official image has it: with pip, in /usr/local/bin, and without bytecode."""
    prefix = root / PYTHON_PREFIX[1:]
    source = ("--platform", CONDA_PLATFORMS[architecture], "--override-channels", "--channel", "conda-forge")
    target = ("--prefix", prefix, "--relocate-prefix", PYTHON_PREFIX, "--always-copy", "--no-pyc")
    output_of("micromamba", "create", "--quiet", "--yes", *source, *target, f"python={version}", "pip")
    for directory in list(prefix.rglob("__pycache__")):
        shutil.rmtree(directory)
    (root / "usr/local/bin/python3").symlink_to(f"{PYTHON_PREFIX}/bin/python3")


def build_base(cache: Path, architecture: str) -> str:
    """Return the name of a minimal Debian image with Python, which is created if the cache does not have it."""
    version, suite = default_base()
    name = f"localhost/python-base:{version}-{suite}-{architecture}"
    if name in output_of(*buildah(cache), "images", "--format={{.Name}}:{{.Tag}}").split():
        return name
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        root = Path(scratch, "root")
        # In a mount namespace, so that an interrupted debootstrap leaves nothing mounted.
        debootstrap = ("unshare", "--mount", "debootstrap", "--variant=minbase", f"--arch={architecture}")
        output_of(*debootstrap, suite, root, debian_mirror())
        install_python(root, version, architecture)
        (root / "etc/apt/sources.list").write_text("")
        (root / "etc/dpkg/dpkg.cfg.d/slim").write_text("".join(f"path-exclude {pattern}\n" for pattern in SLIM))
        unwanted = (*SLIM, "/var/cache/apt/*", "/var/lib/apt/lists/*", "/var/log/bootstrap.log", "/dev/*")
        from_machine = ("/etc/hostname", "/etc/resolv.conf")
        output_of("rm", "-rf", *(path for pattern in (*unwanted, *from_machine) for path in root.glob(pattern[1:])))
        container = output_of(*buildah(cache), "from", "scratch")
        output_of(*buildah(cache), "config", f"--arch={architecture}", container)
        output_of(*buildah(cache), "add", "--quiet", container, root, "/")
        output_of(*buildah(cache), "commit", "--quiet", "--rm", container, name)
    return name


def build(
    archive: Path,
    *,
    name: str = NAME,
    transport: str = "oci-archive",
    cache: Path = CACHE,
    architecture: str | None = None,
    pull: bool = False,
) -> Path:
    """Build the image from the working tree, write it to the tar file `archive` under `name`, and return that path.

    The OCI format has no health check; the transport `docker-archive` keeps it. `cache` keeps the base and the layers.
    Another `architecture` than the machine's needs qemu-user-static.
    """
    architecture = architecture or native_architecture()
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock, tempfile.TemporaryDirectory() as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)
        options = ["--format=docker", "--isolation=chroot", f"--arch={architecture}"]
        options += [f"--file={CONTAINERFILE}", f"--tag={name}"]
        if pull:
            options.append("--pull-always")
        else:
            options += ["--layers", "--pull-never", f"--build-arg=BASE={build_base(cache, architecture)}"]
            options += mirror_options(Path(scratch))
        subprocess.run([*buildah(cache), "build", *options, ROOT], check=True)
        archive.unlink(missing_ok=True)
        output_of(*buildah(cache), "push", "--quiet", "--disable-compression", name, f"{transport}:{archive}:{name}")
    return archive


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("archive", type=Path, help="the archive to write")
    parser.add_argument("--name", default=NAME, help="the name of the image (default: %(default)s)")
    parser.add_argument("--transport", choices=("oci-archive", "docker-archive"), default="oci-archive")
    parser.add_argument("--architecture", choices=CONDA_PLATFORMS, help="default: that of this machine")
    parser.add_argument("--pull", action="store_true", help="pull the Containerfile's default base from its registry")
    arguments = parser.parse_args()
    if os.geteuid():
        sys.exit(__doc__)
    build(**vars(arguments))


if __name__ == "__main__":
    main()
