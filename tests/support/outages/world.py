"""A small tree in an in-process cluster, and every interface to it. Listings have pages of two entries."""

import io
import itertools
import json
import shutil
import stat
import zipfile
from contextlib import ExitStack, closing, contextmanager, suppress
from unittest import mock
from urllib.parse import urlsplit

import pytest
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from click.testing import CliRunner

from dfs import errors
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_UNREACHABLE
from dfs.cli.group import cli
from dfs.client import ClusterAccess, DfsClient
from dfs.fsspec import DfsFileSystem
from dfs.http.messages import Request
from dfs.mirror import pull
from dfs.rules.small_data import INLINE_FILE_SIZE_MAX
from dfs.s3.context import Settings
from dfs.s3.gateway import Gateway
from dfs.web.dashboard import Dashboard
from dfs.web.links import LoginLinks
from tests.support.frontends.s3 import REGION, new_credentials
from tests.support.in_process.cluster import MemoryCluster
from tests.support.outages.faults import ERRORS, Injector

LARGE = b"x" * (INLINE_FILE_SIZE_MAX + 1)  # stored on a chunk server
FILES = {"a": b"1", "big": LARGE, "d/b": b"2", "d/e/big": LARGE + b"y", "d/e/c": b"3"}
HOST = "127.0.0.1:9"  # only a header; nothing connects to it
SETTINGS = {
    "dfs.net.messages.LIST_LIMIT_MAX": 2,
    "dfs.net.messages.MIRRORS_PAGE_MAX": 2,
    "dfs.net.messages.OBJECTS_PAGE_MAX": 2,
    "dfs.net.messages.QUOTAS_PAGE_MAX": 2,
    "dfs.net.messages.SCHEDULES_PAGE_MAX": 2,
    "dfs.net.messages.SNAPSHOTS_PAGE_MAX": 2,
    "dfs.client.batch_reads.LOCATE_FILES_MAX": 2,
    "dfs.master.state.clients.keys.KEYS_PAGE_MAX": 2,
    "dfs.master.state.queries.differences._DIFFERENCE_COST": 10_000,  # two per page
    "dfs.master.state.queries.directory_walk._DIRECTORY_COST": 10_000,  # one per page
    # Without caches and background polls, each run of a call sends the same requests.
    "dfs.s3.accounts.RECORD_AGE_MAX_S": 0,
    "dfs.s3.bucket_settings.CACHE_AGE_MAX_S": 0,
    "dfs.s3.health.Readiness.run_once": lambda _: None,
    "dfs.web.sampler.SPACE_AGE_MAX_S": -1,
    "dfs.web.sampler.Sampler._run": lambda _: None,
}


class Unavailable(Exception):
    """An interface has reported an outage in its own way: with an exit code, a status or a broken download."""


OUTAGES = (Unavailable, *ERRORS)


@contextmanager
def running_world(directory):
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        for name, value in SETTINGS.items():
            patch.setattr(name, value)
        yield World(directory, patch, stack)


class World:
    """/t never changes. /w and `local` are for calls that write, and `reset` restores them.

    `client` and all interfaces but S3 use the cluster secret, except inside `using_key`. `admin` always does.
    """

    def __init__(self, directory, patch, stack):
        self.injector, self.local, self._numbers = Injector(patch), directory / "local", itertools.count()
        self._environ = {"DFS_SETTINGS": str(directory / "metadata.json"), "HOME": str(directory)}
        cluster, backup = (stack.enter_context(_cluster(directory / name)) for name in ("cluster", "backup"))
        self.admin, self.backup = stack.enter_context(cluster.client()), stack.enter_context(backup.client())
        self.client = self.admin
        self.mirrored = ""
        self._credentials = new_credentials(self.admin, "s3")
        self._key_file = directory / "user.key"
        self.admin.keys.key_file(self.admin.keys.create("user", "/", "read,list,write")).write(self._key_file)
        self._key_client = stack.enter_context(DfsClient(ClusterAccess.from_key_file(self._key_file)))
        patch.chdir(directory)
        patch.setattr("dfs.config.SYSTEM_CONFIG", directory / "absent.ini")
        patch.setattr("dfs.fsspec.file_system.shared_client", lambda _: self.client)
        self.fs = DfsFileSystem(skip_instance_cache=True)
        self._gateway = stack.enter_context(closing(Gateway(cluster.client(), Settings("/"), mock.Mock(), 0)))
        self._dashboard = stack.enter_context(closing(Dashboard(cluster.client(), None, HOST, "")))
        self._session = self._log_in({"code": LoginLinks(self.admin.access, HOST).create()})
        self._key_session = self._log_in({"key_file": self._key_file.read_text()})
        self._populate()

    @contextmanager
    def using_key(self):
        environ = self._environ | {"DFS_KEY_FILE": str(self._key_file)}
        with mock.patch.multiple(self, client=self._key_client, _session=self._key_session, _environ=environ):
            yield

    def _populate(self):
        admin = self.admin
        admin.put_many({f"/t/{name}": content for name, content in FILES.items()}, parents=True)
        admin.symlink("a", "/t/link")
        admin.symlink("d", "/t/dlink")
        admin.setxattr("/t/a", "user.tag", b"value")
        admin.copy("/t", "/template", recursive=True)
        admin.make_directory("/pulled")
        for number, directory in enumerate(("/t", "/t/d", "/t/d/e")):
            admin.put(b"old", f"/t/gone{number}")
            admin.snapshots.create("/t", f"s{number}")
            admin.snapshots.set_schedule(directory, daily=1)
            admin.quotas.set(directory, names=1000)
            admin.keys.create(f"key{number}", directory, "read")
        for number in range(3):
            admin.delete(f"/t/gone{number}")
        admin.make_directory("/uploads")
        for key in ("u", "v", "k"):
            body = self.s3("POST", f"/uploads/{key}?uploads")[1].decode()
        self.upload_id = body.partition("<UploadId>")[2].partition("<")[0]
        for number in (1, 2, 3):
            self.s3("PUT", f"/uploads/k?uploadId={self.upload_id}&partNumber={number}", b"part")
        self.s3("PUT", "/t?tagging", b"<Tagging><TagSet><Tag><Key>k</Key><Value>v</Value></Tag></TagSet></Tagging>")
        self.shared = {
            path: json.loads(self.web(f"/api/share?path={path}&lifetime_s=3600", "POST")[1])["url"]
            for path in ("/t/d", "/t/big")
        }

    # --- the state that calls change

    def reset(self):
        """Make /w a copy of /t, and `local` a directory that shares some files with it."""
        with suppress(errors.NotFound):
            self.admin.delete("/w", recursive=True, skip_trash=True)
        self.admin.copy("/template", "/w", recursive=True)
        shutil.rmtree(self.local, ignore_errors=True)
        for name, content in {"a": b"1", "d/b": b"changed", "d/e/c": b"3", "only/local": b"4"}.items():
            (self.local / name).parent.mkdir(parents=True, exist_ok=True)
            (self.local / name).write_bytes(content)

    def purge_trash(self):
        """Remove what calls have deleted, so that listings of the trash do not grow."""
        for entry in [it for it in self.admin.list_trash() if not it.path.startswith("/t/")]:
            self.admin.empty_trash(entry.trash_id)

    def state(self):
        """Return the size of each file in /w and `local`, and None for other entries."""
        local = {str(path): path.stat().st_size if path.is_file() else None for path in self.local.rglob("*")}
        return local | _sizes(self.admin, "/w")

    def reset_mirror(self):
        """Make a new mirror that lacks the second snapshot of its source."""
        root = self.mirrored = f"/pulled/{next(self._numbers)}"
        self.admin.copy("/template", root, recursive=True)
        self.admin.snapshots.create(root, "first")
        self.pull()
        self.admin.delete(f"{root}/d/b", skip_trash=True)
        self.admin.rename(f"{root}/d/e", f"{root}/moved")
        self.admin.put(LARGE + b"new", f"{root}/d/new")
        self.admin.snapshots.create(root, "second")

    def mirror_state(self):
        """Return the mirror's snapshots, and its live entries."""
        snapshots = {it.name for it in self.backup.snapshots.list(self.mirrored)} & {"first", "second"}
        whole = {name: _sizes(self.backup, f"{self.mirrored}/.snapshot/{name}") for name in snapshots}
        return whole | _sizes(self.backup, self.mirrored)

    # --- interfaces

    def pull(self, **options):
        return pull(self.client, self.mirrored, self.backup, self.mirrored, **options).snapshot

    def dfs(self, *arguments):
        """Return the exit code and stdout of a command."""
        context = Cli(environ=self._environ, client=self.client)
        result = CliRunner(env=self._environ).invoke(cli, arguments, obj=context, catch_exceptions=False)
        if result.exit_code == EXIT_UNREACHABLE and "injected outage" in result.stderr:
            raise Unavailable
        assert "a bug in dfs" not in result.stderr, result.stderr
        return result.exit_code, result.stdout_bytes

    def s3(self, method, target, body=b"", headers=None):
        signed = AWSRequest(method, f"http://{HOST}{target}", headers or {}, body)
        S3SigV4Auth(self._credentials, "s3", REGION).add_auth(signed)
        table = {name.lower(): value for name, value in signed.headers.items()} | {"content-length": str(len(body))}
        return _answer(self._gateway.handle(_request(method, target, table, body)))

    def web(self, target, method="GET"):
        response = self._dashboard.handle(_request(method, target, self._session))
        status, body = _answer(response)
        if ".zip" not in response.headers.get("Content-Disposition", ""):
            return status, body
        with zipfile.ZipFile(io.BytesIO(body)) as archive:
            return status, {name: archive.read(name) for name in archive.namelist()}

    def routes(self):
        return [*self._dashboard._routes, *self._dashboard._public_routes]

    def _log_in(self, login):
        """Return the headers of a new session."""
        headers = {"origin": f"http://{HOST}"}
        response = self._dashboard.handle(_request("POST", "/api/login", headers, json.dumps(login).encode()))
        cookie = response.headers["Set-Cookie"].partition(";")[0]
        return headers | {"cookie": cookie, "x-dfs-token": json.loads(response.body)["token"]}


def _cluster(directory):
    directory.mkdir()
    return MemoryCluster(directory, chunk_servers=1, replication=1)


def _sizes(client, root):
    found = []
    with mock.patch("dfs.net.messages.LIST_LIMIT_MAX", 1000), suppress(errors.NotFound):  # one request is faster
        found = list(client.walk(root))
    return {path.removeprefix(root): it.size if stat.S_ISREG(it.mode) else None for path, it in found}


def _request(method, target, headers, body=b""):
    url = urlsplit(target)
    return Request(method, url.path, url.query, {"host": HOST, **headers}, iter([body]), id="fixed")


def _answer(response):
    """Return the status and the body. If a streamed body raises, the server closes the connection before its end."""
    if response.status == 503:
        raise Unavailable
    return response.status, response.body if isinstance(response.body, bytes) else b"".join(response.body)
