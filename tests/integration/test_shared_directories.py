"""Directories that S3 clients, transfers, watches and mounts use together."""

import contextlib
import io
import os
import stat
import subprocess
import sys

import pytest

from dfs.client import NewAttributes
from dfs.client.core import core_of
from dfs.errors import QuotaExceeded
from dfs.mirror import pull
from dfs.net import messages as m
from dfs.rules.partial_names import partial_file_name
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.frontends.s3 import error_code, new_credentials, running_gateway
from tests.support.in_process.commands import Dfs
from tests.support.mount.fuse_mounts import require_permission, why_not_mountable

pytestmark = pytest.mark.long

ALICE, BOB = (2001, 2001), (2002, 2002)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"fsync": "no", "replication": "1"}
    with ClusterUnderTest(tmp_path_factory.mktemp("shared"), masters=1, chunk_servers=1, settings=settings) as running:
        yield running


@pytest.fixture(scope="module")
def admin(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def s3(cluster, admin):
    with running_gateway(cluster) as gateway, gateway.boto3(new_credentials(admin, "s3")) as client:
        yield client


@pytest.fixture
def bucket(admin, request):
    name = f"b{abs(hash(request.node.name))}"
    admin.make_directory(f"/{name}", attributes=NewAttributes(0o755, *ALICE))
    return name


@contextlib.contextmanager
def mounted(cluster, point, *arguments):
    if reason := why_not_mountable():
        pytest.skip(reason)
    require_permission(point)
    assert cluster.run_cli(*arguments, str(point)).returncode == 0
    try:
        yield point
    finally:
        cluster.run_cli("umount", str(point))


def begin_upload(s3, bucket, key):
    """Upload one part, and return a function that completes the upload."""
    where = {"Bucket": bucket, "Key": key}
    where["UploadId"] = s3.create_multipart_upload(**where)["UploadId"]
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(PartNumber=1, Body=b"part", **where)["ETag"]}]
    return lambda: s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **where)


def access(status):
    return status.uid, stat.S_IMODE(status.mode)


def test_objects_belong_to_the_owner_of_their_directory_and_their_parts_to_the_gateway(admin, s3, bucket):
    admin.make_directory(f"/{bucket}/bob", attributes=NewAttributes(0o700, *BOB))
    admin.put(b"secret", f"/{bucket}/bob/private", attributes=NewAttributes(0o600, *BOB))
    complete = begin_upload(s3, bucket, "bob/run/large")
    assert access(admin.stat(f"/{bucket}/.s3-uploads")) == (os.getuid(), 0o700)
    complete()
    s3.put_object(Bucket=bucket, Key="bob/run/small", Body=b"small")
    s3.copy_object(Bucket=bucket, Key="bob/run/moved", CopySource=f"{bucket}/bob/private")
    modes = {"run": 0o755, "run/large": 0o644, "run/small": 0o644, "run/moved": 0o600}
    for name, mode in modes.items():
        assert access(admin.stat(f"/{bucket}/bob/{name}")) == (BOB[0], mode), name


def test_the_commands_of_a_key_give_entries_to_the_owner_of_the_directory(admin, bucket, tmp_path):
    (tmp_path / "tree" / "empty").mkdir(parents=True)
    (tmp_path / "tree" / "file").write_bytes(b"file")
    with admin.as_key(admin.keys.create(bucket, f"/{bucket}", "read,list,write")) as client:
        Dfs(client)("put", "-r", str(tmp_path / "tree"), f"/{bucket}/put")
        Dfs(client)("cp", "-r", f"/{bucket}/put", f"/{bucket}/copied")
        with client.appender(f"/{bucket}/log", create=True) as appender:
            appender.append(b"record")
    assert [status.uid for _, status in admin.walk(f"/{bucket}")] == [ALICE[0]] * 7


@pytest.mark.skipif(os.getuid() != 0, reason="acts as another user")
def test_a_shared_mount_with_a_key_records_its_callers(cluster, admin, bucket, tmp_path):
    admin.chmod(f"/{bucket}", 0o777)
    key = str(tmp_path / "key")
    create = "key", "create", bucket, "--path", f"/{bucket}", "--rights", "read,list,write", "-o", key
    assert cluster.run_cli(*create).returncode == 0
    with mounted(cluster, tmp_path / "m", "--key-file", key, "mount", "-o", "allow_other") as point:
        script = "mkdir d; echo 1 >f; echo 2 >>log; ln -s f link; mkfifo fifo; cp f copy"
        subprocess.run(["sh", "-ec", script], cwd=point, user=BOB[0], group=BOB[1], check=True, timeout=WAIT_S)
    assert [(status.uid, status.gid) for _, status in admin.walk(f"/{bucket}")] == [BOB] * 6


def test_a_refused_save_keeps_the_old_content_if_a_child_closes_the_file_first(cluster, admin, bucket, tmp_path):
    saves = {
        "child": "sh -c '/bin/true; head -c 200000 /dev/zero' >child",
        "pipe": "sh -c 'head -c 200000 /dev/zero | cat' >pipe",
        "self": f"{sys.executable} -c \"import subprocess; f = open('self', 'w'); subprocess.run('true'); "
        "f.write(200000 * 'x'); f.close()\"",
    }
    for name in (*saves, "emptied"):
        admin.put(b"old", f"/{bucket}/{name}")
    admin.quotas.set(f"/{bucket}", stored_size=1000)
    with mounted(cluster, tmp_path / "m", "mount") as point:
        for script in ("head -c 200000 /dev/zero >full", *saves.values(), "truncate -s 0 emptied"):
            subprocess.run(["sh", "-c", script], cwd=point / bucket, check=False, timeout=WAIT_S)
        stored = [admin.read_file(f"/{bucket}/{name}")[1] for name in (*saves, "emptied")]
        admin.quotas.clear(f"/{bucket}")
        subprocess.run(["sync", "full", *saves], cwd=point / bucket, check=True, timeout=WAIT_S)
    assert stored == [b"old", b"old", b"old", b""]


@pytest.mark.parametrize("options", [[], ["--exclude", "/in/"]])
def test_transfers_neither_copy_nor_end_a_multipart_upload(admin, s3, bucket, tmp_path, options):
    admin.put(b"notes", f"/{bucket}/notes")
    complete = begin_upload(s3, bucket, "in/scan")
    Dfs(admin)("get", "-r", f"/{bucket}", str(tmp_path / "got"))
    Dfs(admin)("sync", f"dfs:/{bucket}", str(tmp_path / "synced"))
    assert [path.name for path in tmp_path.glob("*/*")] == ["notes", "notes"]
    Dfs(admin)("sync", "-a", "--delete", *options, str(tmp_path / "synced"), f"dfs:/{bucket}")
    complete()


def test_a_download_of_the_whole_cluster_has_the_parts_and_keeps_them_private(admin, s3, bucket, tmp_path):
    begin_upload(s3, bucket, "scan")
    Dfs(admin)("get", "-r", "--include", f"/{bucket}/***", "--exclude", "*", "/", str(tmp_path / "all"))
    uploads = tmp_path / "all" / bucket / ".s3-uploads"
    assert [part.name for part in uploads.glob("*/*")] == ["00001"]
    assert uploads.stat().st_mode & 0o077 == 0


def test_a_leftover_that_is_named_is_transferred(admin, bucket, tmp_path):
    name = partial_file_name("video")
    admin.put(b"saved", f"/{bucket}/.s3-uploads/id/00001", parents=True)
    admin.put(b"saved", f"/{bucket}/{name}")
    Dfs(admin)("get", "-r", f"/{bucket}/.s3-uploads", f"/{bucket}/{name}", str(tmp_path))
    assert (tmp_path / name).read_bytes() == (tmp_path / ".s3-uploads/id/00001").read_bytes() == b"saved"
    Dfs(admin)("put", "-r", str(tmp_path / ".s3-uploads"), f"/{bucket}/tree")
    Dfs(admin)("put", "-r", str(tmp_path / name), f"/{bucket}/file")
    assert admin.read_file(f"/{bucket}/file")[1] == admin.read_file(f"/{bucket}/tree/id/00001")[1] == b"saved"


def test_the_early_quota_check_of_a_put_names_a_leftover(admin, bucket):
    admin.put(bytes(900), leftover := f"/{bucket}/{partial_file_name('video')}")
    admin.quotas.set(f"/{bucket}", stored_size=1000)
    with pytest.raises(QuotaExceeded, match="needs at least") as raised:
        core_of(admin).upload.check(m.CommitFile(None, f"/{bucket}/new", (), (), 1), 200, 1)
    assert leftover in raised.value.message


@pytest.mark.parametrize("keys", [["in/first"], ["in/", "in/first"]], ids=["implied", "stored"])
def test_a_watched_directory_outlives_its_objects_and_is_not_listed(admin, s3, bucket, keys):
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=io.BytesIO())
    with admin.as_key(admin.keys.create(bucket, f"/{bucket}", "list")) as reader:
        events = reader.watch(f"/{bucket}/in")
        for key in keys:
            s3.delete_object(Bucket=bucket, Key=key)
        assert next(events).kind == "removed"
        assert s3.list_objects_v2(Bucket=bucket, Delimiter="/")["KeyCount"] == 0
        assert error_code(s3.head_object, Bucket=bucket, Key="in/") == "404"
        s3.put_object(Bucket=bucket, Key="in/second", Body=b"2")
        assert next(events).path == f"/{bucket}/in/second"
    s3.delete_object(Bucket=bucket, Key="in/second")
    s3.delete_bucket(Bucket=bucket)


def test_a_mounted_directory_outlives_its_objects(cluster, s3, bucket, tmp_path):
    s3.put_object(Bucket=bucket, Key="in/first", Body=b"1")
    with mounted(cluster, tmp_path / "m", "mount", "--path", f"/{bucket}/in") as point:
        s3.delete_object(Bucket=bucket, Key="in/first")
        s3.put_object(Bucket=bucket, Key="in/second", Body=b"2")
        wait_until((point / "second").exists, WAIT_S, "the new object is shown")


def test_watching_a_mirror_does_not_change_it(admin, s3, bucket):
    s3.put_object(Bucket=bucket, Key="in/first", Body=b"1")
    admin.snapshots.create(f"/{bucket}", "first")
    pull(admin, f"/{bucket}", admin, f"/{bucket}-mirror")
    admin.watch(f"/{bucket}-mirror/in")
    admin.snapshots.create(f"/{bucket}", "second")
    assert not pull(admin, f"/{bucket}", admin, f"/{bucket}-mirror").saved
