"""Container images on the node. There is no registry, so they are imported from archives."""

import hashlib
import io
import json
import platform
import shutil
import tarfile
from pathlib import Path

from tests.support.kubernetes.components import SANDBOX_IMAGE

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def import_command(archive: Path) -> list[str]:
    return ["ctr", "--namespace=k8s.io", "images", "import", str(archive)]


def write_sandbox_image(archive: Path) -> Path:
    """Write the image that holds a pod's namespaces, with the static `catatonit -P` in the place of `pause`."""
    layer = _tar({"catatonit": Path(shutil.which("catatonit")).read_bytes()})
    config = {
        "architecture": ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": {"Entrypoint": ["/catatonit", "-P"], "User": "65535:65535"},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [SANDBOX_IMAGE], "Layers": ["layer.tar"]}]
    documents = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    archive.write_bytes(_tar({"layer.tar": layer, **documents}))
    return archive


def _tar(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()
