"""nginx as an HTTPS proxy for the dashboard, with the configuration that the manual recommends."""

import re
import shutil
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from dfs.admin.local.ports import free_ports
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.web import PUBLIC_HOST

GUIDE = Path(__file__).parents[3] / "docs/guide/dashboard.md"
# One process, so that it keeps the user who can read the test's directory.
MAIN_CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    log_format requests '$status $request_method $request_uri $http_range';
    include site.conf;
}
"""


@dataclass(frozen=True)
class ProxiedRequest:
    status: int
    method: str
    target: str
    range: str


@dataclass(frozen=True)
class Nginx:
    directory: Path
    port: int
    dashboard_address: str

    @property
    def url(self):
        return f"https://{PUBLIC_HOST}:{self.port}"

    @property
    def dashboard_options(self):
        return "--listen", self.dashboard_address, "--url", self.url, "--trusted-proxy", "127.0.0.1"

    def access_log(self):
        """Return the log in the manual's format."""
        return (self.directory / "access.log").read_text()

    def requests(self):
        """Return the finished requests, with their query strings."""
        rows = (line.split(" ", 3) for line in (self.directory / "requests.log").read_text().splitlines())
        return [ProxiedRequest(int(status), *fields) for status, *fields in rows]


def _site_configuration(nginx):
    """Return the manual's configuration, with the addresses and files of the test."""
    [text] = re.findall(r"```nginx\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    certificate, private_key = write_certificate(nginx.directory)
    replacements = {
        "listen 443": f"listen 127.0.0.1:{nginx.port}",
        "dfs.example.com": PUBLIC_HOST,
        "127.0.0.1:7480": nginx.dashboard_address,
        "/etc/dfs/web.pem": str(certificate),
        "/etc/dfs/web.key": str(private_key),
        "/var/log/nginx/dfs.log": "requests.log requests; access_log access.log",
    }
    for old, new in replacements.items():
        assert old in text
        text = text.replace(old, new)
    return text


@contextmanager
def running_nginx(directory):
    """Yield a proxy for a dashboard that the caller starts with its `dashboard_options`."""
    if not (program := shutil.which("nginx")):
        pytest.skip("nginx is not installed; run `make programs`")
    port, dashboard_port = free_ports(2)
    nginx = Nginx(directory, port, f"127.0.0.1:{dashboard_port}")
    (directory / "nginx.conf").write_text(MAIN_CONFIGURATION)
    (directory / "site.conf").write_text(_site_configuration(nginx))
    with subprocess.Popen([program, "-p", directory, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            wait_until(lambda: process.poll() is not None or (directory / "nginx.pid").exists(), WAIT_S, "nginx starts")
            assert process.poll() is None
            yield nginx
        finally:
            process.terminate()
