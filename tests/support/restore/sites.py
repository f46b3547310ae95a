"""The clusters of the restore drill. Each has a mount, and a shell in which the documented commands work."""

import os
import shlex
import subprocess
import sys
from contextlib import contextmanager

from dfs.admin.local.ports import free_ports
from dfs.admin.serve.layout import SECRET_NAME, first_config
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.net.security.secret_file import make_secret
from tests.support.frontends.serve import running_serve
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.site import Site
from tests.support.mount.fuse_mounts import TIMEOUT_S, cut

CHUNK_SERVERS = 3  # the fewest that an erasure policy needs


class MountedSite(Site):
    def __init__(self, client, folder, config_path):
        super().__init__(client, folder)
        self.config_path, self.mount_point = config_path, folder / "mount"

    def shell(self, *lines, cwd=None, environ=os.environ):
        """Run a script, in which /srv/dfs is the site's mount, and /mnt/backup is a directory in `cwd`."""
        cwd = cwd or self.folder
        script = "\n".join(lines).replace("/srv/dfs", str(self.mount_point)).replace("/mnt/backup", f"{cwd}/backup")
        own = {"DFS_CONFIG": self.config_path, "DFS_SETTINGS": self.folder / "metadata.json", "HOME": self.folder}
        done = subprocess.run(
            ["bash", "-ec", f'dfs() {{ {shlex.quote(sys.executable)} -P -m dfs "$@"; }}; export -f dfs\n{script}'],
            cwd=cwd,
            env={**environ, **own},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=2 * TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{(done.stdout + done.stderr).decode(errors='replace')}"


@contextmanager
def _mounted(folder, config_path):
    with DfsClient(ClusterAccess.from_config(load_config(config_path))) as client:
        site = MountedSite(client, folder, config_path)
        site.mount_point.mkdir(exist_ok=True)
        try:
            site.shell("dfs mount -o timeout=30s,log=/srv/dfs.log /srv/dfs")
            yield site
        finally:
            cut(folder)


@contextmanager
def memory_site(folder, *, is_mounted=True):
    """Yield a new, empty cluster in this process."""
    folder.mkdir()
    with MemoryCluster(folder, chunk_servers=CHUNK_SERVERS, replication=1) as cluster:
        master, (raft, chunk) = cluster.config.masters[0].address.rpartition(":")[2], free_ports(2)
        text = first_config([master, raft, chunk]).replace("name = dfs", f"name = {cluster.config.name}")
        cluster.config.source.write_text(text.replace(SECRET_NAME, "secret"), "utf-8")
        if is_mounted:
            with _mounted(folder, cluster.config.source) as site:
                yield site
        else:
            with cluster.client() as client:
                yield MountedSite(client, folder, cluster.config.source)


def create_serve_directory(directory):
    directory.mkdir()
    ports = free_ports(2 + CHUNK_SERVERS)
    others = (f"[chunk:c{n}]\naddress = 127.0.0.1:{port}\ndata_dirs = c{n}\n" for n, port in enumerate(ports[3:], 2))
    (directory / "cluster.ini").write_text(first_config(ports[:3]) + "".join(others), "utf-8")
    make_secret(directory / SECRET_NAME)


@contextmanager
def served_site(directory):
    """Yield the cluster of `dfs serve DIRECTORY`, with the process as `serve`. Its home is the directory's parent."""
    with running_serve(directory) as serve:
        serve.wait_for("dfs is ready")
        with _mounted(directory.parent, directory / "cluster.ini") as site:
            site.serve = serve
            yield site
