"""Real S3 clients against `dfs s3`, while the leading master is killed; also HTTPS, mounts and compaction.

docs/reference/s3.md also has results of ceph/s3-tests, which this repository does not include. The method:

- The main S3 module at commit 8f0ae7b ran with boto3 1.45.8. One access key served as all users.
- dfs had one master, two chunk servers and one gateway worker. MinIO 2025-01-20 had four drives and no CORS rules.
- The groups for CORS, POST forms, tags and lifecycle rules are complete, except for cloud tiering and transitions of
  encrypted objects. The others omit most tests of refused features or other users, and most marked `fails_on_aws`.
- For expiry, `DAY_MS` in dfs/s3/protocol/lifecycle.py was patched to 4 s and the expiry interval to 0.5 s. The tests of
  versioning wait 5 s per day. MinIO ran with real days, which explains two of its failures.

Of the 53 failures of dfs, 36 need a refused feature: a public ACL (13), a policy for tags (8), storage classes (6), an
unsigned POST form (4), encryption (4) or torrents (1). The other 17, without the prefix `test_`, are:

    bucket_list[v2]_delimiter_basic                       stores both `foo/bar` and `foo/bar/xyzzy`
    bucket_list[v2]_delimiter_prefix_ends_with_delimiter  stores content under a key that ends with a slash
    bucket_list_delimiter_not_skip_special                the same
    bucket_get_location                                   a bucket's region is not stored
    multipart_resend_first_finishes_last                  lists a part twice, and gets InvalidPartOrder
    multipart_use_cksum_helper_* (5)                      the checksums of parts are not stored
    object_set_get_unicode_metadata                       decodes its UTF-8 bytes as Latin-1
    object_read_unreadable                                control characters are valid in a key, so it gets 404
    object_raw_put_authenticated_expired                  a negative lifetime gets 400, as in MinIO
    list_buckets_anonymous                                is denied, as in MinIO
    bucket_policy_allow_notprincipal                      gets 501 instead of 400
"""

import functools
import hashlib
import importlib.util
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from dfs.testing.cluster import ClusterUnderTest, wait_until
from dfs.web.bucket_presets import describe_policy
from tests.support.frontends.certificate import write_certificate
from tests.support.frontends.s3 import error_code, new_credentials, running_gateway
from tests.support.mount.fuse_mounts import cut, require_permission, why_not_mountable
from tests.support.tiers import sampled

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

MIB = 1024 * 1024
WAIT_S = 200
PROGRAMS = Path(__file__).parents[2] / "support" / "s3_clients"
NODE_MODULES = Path(sys.prefix, "node_modules")  # installed by `make programs`
FILES = {  # the large file needs several parts in every client
    "empty": b"",
    "a-b": b"sorts before a/",
    "a/sp ace+%41&ü.txt": b"text\n" * 1000,
    "a/b/medium": random.Random(1).randbytes(MIB + 1),
    "large": random.Random(2).randbytes(11 * MIB),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"compaction_interval": "1 s", "compaction_min_gain": "1 KiB"}
    folder = tmp_path_factory.mktemp("s3")
    with ClusterUnderTest(folder, masters=3, chunk_servers=3, chunk_size=4 * MIB, settings=settings) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture(scope="module")
def credentials(client):
    return new_credentials(client, "all", "/s3")


@pytest.fixture(scope="module")
def gateway(cluster, credentials):
    with running_gateway(cluster, "--root", "/s3") as made:
        yield made


@pytest.fixture(scope="module")
def s3(gateway, credentials):
    with gateway.boto3(credentials) as made:
        yield made


def write_tree(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def digests(files):
    return {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}


def under_each(prefixes):
    return digests({f"{prefix}/{name}": content for prefix in prefixes for name, content in FILES.items()})


def local_tree(folder):
    return digests({str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()})


def cluster_tree(client, root):
    files = (path for path, status in client.walk(root) if status.kind.name == "FILE")
    return digests({path.removeprefix(f"{root}/"): client.read_file(path)[1] for path in files})


@contextmanager
def leader_killed(cluster, client, bucket):
    """Kill the leader as soon as the block has stored something in `bucket`, and restart it after the block."""
    leader, ended = cluster.leader(), threading.Event()

    def kill():
        def has_begun():
            return ended.is_set() or (client.exists(bucket) and any(client.list(bucket, limit=1)))

        wait_until(has_begun, WAIT_S, "the client has stored something", interval_s=0.01)
        cluster.kill(leader)
        return not ended.is_set()

    with ThreadPoolExecutor(1) as threads:
        killed = threads.submit(kill)
        try:
            yield
        finally:
            ended.set()
            was_in_time = killed.result()
            cluster.restart(leader)
    assert was_in_time, "the client finished before the leader was killed"


@pytest.fixture
def run(gateway, credentials, tmp_path):
    """Return a function that runs a client in a directory that has the test files in `source`."""
    write_tree(tmp_path / "source", FILES)
    environ = {name: value for name, value in gateway.environment(credentials).items() if not _is_foreign(name)}
    environ |= {"HOME": str(tmp_path), "LC_ALL": "C.UTF-8"}

    def run(*command, exit_code=0, **more):
        done = subprocess.run(
            command, cwd=tmp_path, env=environ | more, capture_output=True, text=True, timeout=WAIT_S, check=False
        )
        assert done.returncode == exit_code, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    return run


def _is_foreign(name):
    return name.startswith(("MC_", "RCLONE_", "RESTIC_", "S3_", "XDG_"))


def needs(program):
    return pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")


@pytest.mark.full
@pytest.mark.guarantee("S3 requests survive a leader election")
@needs("aws")
def test_aws_cli_survives_the_death_of_the_leader(cluster, client, gateway, run, tmp_path):
    def aws(*arguments):
        return run("aws", "--endpoint-url", gateway.url, "s3", *arguments, AWS_MAX_ATTEMPTS="1")

    aws("mb", "s3://aws")
    with leader_killed(cluster, client, "/s3/aws"):
        aws("sync", "source", "s3://aws/first")
        aws("mv", "--recursive", "s3://aws/first", "s3://aws/second")
    aws("sync", "s3://aws/second", "back")
    assert local_tree(tmp_path / "back") == cluster_tree(client, "/s3/aws/second") == digests(FILES)
    assert [entry.path for entry in client.list("/s3/aws")] == ["second"]
    aws("rb", "--force", "s3://aws")
    assert not client.exists("/s3/aws")


@pytest.mark.full
@pytest.mark.guarantee("S3 requests survive a leader election")
@needs("rclone")
def test_rclone_survives_the_death_of_the_leader(cluster, client, gateway, run, tmp_path):
    (tmp_path / "rclone.conf").write_text(
        f"[dfs]\ntype = s3\nprovider = Other\nenv_auth = true\nendpoint = {gateway.url}\nupload_cutoff = 5M\n"
    )

    def rclone(*arguments):
        return run("rclone", "--config=rclone.conf", "--retries=1", "--low-level-retries=1", *arguments)

    with leader_killed(cluster, client, "/s3/rclone"):
        rclone("sync", "source", "dfs:rclone/tree")
        report = rclone("check", "source", "dfs:rclone/tree")
    assert "0 differences found" in report
    assert "could not be checked" not in report
    rclone("sync", "dfs:rclone/tree", "back")
    assert local_tree(tmp_path / "back") == cluster_tree(client, "/s3/rclone/tree") == digests(FILES)
    assert (tmp_path / "back/large").stat().st_mtime_ns == (tmp_path / "source/large").stat().st_mtime_ns
    client.write_at("/s3/rclone/tree/a-b", 0, b"S")
    with pytest.raises(AssertionError, match="1 differences found"):
        rclone("check", "--download", "source", "dfs:rclone/tree")
    rclone("purge", "dfs:rclone")
    assert not client.exists("/s3/rclone")


@pytest.mark.full
@pytest.mark.guarantee("S3 requests survive a leader election")
@needs("restic")
def test_restic_survives_the_death_of_the_leader(cluster, client, gateway, run, tmp_path):
    def restic(*arguments):
        return run("restic", "--no-cache", "--repo", f"s3:{gateway.url}/restic", *arguments, RESTIC_PASSWORD="test")

    restic("init")
    (tmp_path / "source/dropped").write_bytes(random.Random(3).randbytes(4 * MIB))
    with leader_killed(cluster, client, "/s3/restic/locks"):
        restic("backup", "source")
    (tmp_path / "source/dropped").unlink()
    restic("backup", "source")
    size = client.stat("/s3/restic").size
    restic("forget", "--keep-last", "1", "--prune", "--max-unused", "0")
    assert client.stat("/s3/restic").size < size - 3 * MIB
    assert "no errors were found" in restic("check", "--read-data")
    restic("restore", "latest", "--target", "back")
    assert local_tree(tmp_path / "back/source") == digests(FILES)


@pytest.mark.full
@needs("s5cmd")
def test_s5cmd_moves_the_right_objects_and_is_never_told_to_slow_down(client, gateway, run, tmp_path):
    def s5cmd(*arguments):
        return run("s5cmd", "--endpoint-url", gateway.url, "--retry-count", "0", *arguments)

    more = {"a b": b"space", "a+b": b"plus"} | {f"many/{index}": b"%d" % index for index in range(300)}
    write_tree(tmp_path / "source", more)
    s5cmd("mb", "s3://s5cmd")
    s5cmd("sync", "--part-size", "5", "source/", "s3://s5cmd/first/")  # 256 requests at a time
    s5cmd("mv", "s3://s5cmd/first/*", "s3://s5cmd/second/")
    s5cmd("cp", "s3://s5cmd/second/*", "back/")
    assert local_tree(tmp_path / "back") == cluster_tree(client, "/s3/s5cmd/second") == digests(FILES | more)
    s5cmd("rm", "s3://s5cmd/*")
    assert list(client.list("/s3/s5cmd")) == []


@pytest.fixture
def mc(gateway, credentials, run):
    """Return a function that runs the MinIO client, with the alias `dfs` for the gateway."""
    if shutil.which("mc") is None or "MinIO" not in run("mc", "--version"):
        pytest.skip("the MinIO client is not installed")
    alias = f"http://{credentials.access_key}:{credentials.secret_key}@{gateway.address}"
    return functools.partial(run, "mc", "--config-dir", "mc", MC_HOST_dfs=alias)


@pytest.mark.full
def test_mc_mirrors_a_tree_with_its_attributes(client, mc, tmp_path):
    (tmp_path / "source/a-b").chmod(0o640)
    mc("mb", "dfs/mc-first", "dfs/mc-second")
    mc("mirror", "-a", "source", "dfs/mc-first")
    mc("mirror", "-a", "dfs/mc-first", "dfs/mc-second")
    mc("mirror", "-a", "dfs/mc-second", "back")
    assert local_tree(tmp_path / "back") == cluster_tree(client, "/s3/mc-second") == digests(FILES)
    assert (tmp_path / "back/a-b").stat().st_mode & 0o777 == 0o640


@pytest.mark.full
def test_mc_finds_objects_by_tag_and_by_metadata(s3, mc):
    s3.create_bucket(Bucket="mc-find")
    s3.put_object(Bucket="mc-find", Key="marked", Tagging="keep=a%20b", Metadata={"my-colour": "red"})
    s3.put_object(Bucket="mc-find", Key="plain")
    for option, pattern, key in (
        ("--tags", "keep=a b", "marked"),
        ("--tags", "keep=", "plain"),
        ("--metadata", "my-colour=red", "marked"),
        ("--metadata", "X-Amz-Meta-My-Colour=", "plain"),
    ):
        assert mc("find", "dfs/mc-find", option, pattern).split() == [f"dfs/mc-find/{key}"]


@pytest.mark.full
@pytest.mark.parametrize("prefix", ["", "public/"])
def test_mc_grants_and_revokes_anonymous_downloads(gateway, s3, mc, prefix):
    bucket, keys = f"mc-anonymous-{len(prefix)}", ("public/a", "other")
    target = f"dfs/{bucket}/{prefix}"

    def check(permission, readable):
        assert json.loads(mc("anonymous", "get", "--json", target))["permission"] == permission
        expected = [200 if key in readable else 403 for key in keys]
        wait_until(lambda: [gateway.send("GET", f"/{bucket}/{key}")[0] for key in keys] == expected, WAIT_S, permission)

    s3.create_bucket(Bucket=bucket)
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=b"content")
    mc("anonymous", "set", "download", target)
    check("download", [key for key in keys if key.startswith(prefix)])
    assert gateway.send("PUT", f"/{bucket}/public/new", b"content")[0] == 403
    for permission, readable in (("upload", []), ("public", [key for key in keys if key.startswith(prefix)])):
        mc("anonymous", "set", permission, target)
        check(permission, readable)
        assert [gateway.send("PUT", f"/{bucket}/{key}", b"new")[0] for key in keys] == [200, 403 if prefix else 200]
        stored = s3.get_bucket_policy(Bucket=bucket)["Policy"].encode()
        assert prefix or describe_policy(stored, bucket)["access"] == permission
    mc("anonymous", "set", "none", target)
    check("private", [])


@pytest.mark.full
def test_mc_admin_shows_a_refusal_even_if_a_bucket_is_named_minio(s3, mc):
    s3.create_bucket(Bucket="minio")
    assert "dfs key create" in mc("admin", "user", "add", "dfs", "app", "a-made-up-secret", exit_code=1)
    s3.put_object(Bucket="minio", Key="admin/v3/notes")
    assert [it["Key"] for it in s3.list_objects_v2(Bucket="minio")["Contents"]] == ["admin/v3/notes"]
    s3.delete_object(Bucket="minio", Key="admin/v3/notes")
    s3.delete_bucket(Bucket="minio")  # the test of the minio library uses this name


@pytest.mark.full
def test_mc_adds_edits_and_removes_lifecycle_rules(s3, mc):
    def rules():
        return {rule["ID"]: rule for rule in json.loads(mc("ilm", "rule", "export", "dfs/mc-ilm"))["Rules"]}

    def add(*options):
        return json.loads(mc("ilm", "rule", "add", "--json", *options, "dfs/mc-ilm"))["id"]

    s3.create_bucket(Bucket="mc-ilm")
    plain, tagged = add("--expire-days", "30"), add("--expire-days", "1", "--prefix", "tmp/", "--tags", "kind=draft")
    mc("ilm", "rule", "edit", "--id", plain, "--expire-days", "60", "dfs/mc-ilm")
    mc("ilm", "rule", "add", "--transition-days", "1", "--transition-tier", "COLD", "dfs/mc-ilm", exit_code=1)
    stored = rules()
    assert {name: rule["Expiration"]["Days"] for name, rule in stored.items()} == {plain: 60, tagged: 1}
    assert stored[tagged]["Filter"] == {"And": {"Prefix": "tmp/", "Tags": [{"Key": "kind", "Value": "draft"}]}}
    mc("ilm", "rule", "rm", "--id", plain, "dfs/mc-ilm")
    listing = mc("ilm", "rule", "ls", "dfs/mc-ilm")
    assert (plain in listing, tagged in listing) == (False, True)
    mc("ilm", "rule", "rm", "--all", "--force", "dfs/mc-ilm")
    assert error_code(s3.get_bucket_lifecycle_configuration, Bucket="mc-ilm") == "NoSuchLifecycleConfiguration"


@pytest.mark.full
def test_mc_sets_lists_and_removes_tags(s3, mc):
    def tags(target):
        return json.loads(mc("tag", "list", "--json", target)).get("tagset")

    s3.create_bucket(Bucket="mc-tag")
    mc("cp", "--tags", "from=upload", "source/a-b", "dfs/mc-tag/a")
    assert tags("dfs/mc-tag/a") == {"from": "upload"}
    for target in ("dfs/mc-tag/a", "dfs/mc-tag"):
        mc("tag", "set", target, "a=x y&b=")
        assert tags(target) == {"a": "x y", "b": ""}
        mc("tag", "remove", target)
    assert not tags("dfs/mc-tag/a")
    assert error_code(s3.get_bucket_tagging, Bucket="mc-tag") == "NoSuchTagSet"


@pytest.mark.full
def test_mc_mirror_preserves_tags_that_anonymous_clients_cannot_read(gateway, credentials, s3, mc):
    for bucket in ("mc-tagged", "mc-tagged-copy"):
        s3.create_bucket(Bucket=bucket)
    s3.put_object(Bucket="mc-tagged", Key="a", Body=b"content", Tagging="hidden=x%20y%2Bz&k=")
    other = f"http://{credentials.access_key}:{credentials.secret_key}@{gateway.address}"  # prevents CopyObject
    mc("mirror", "--preserve", "dfs/mc-tagged", "other/mc-tagged-copy", MC_HOST_other=other)
    copied = s3.get_object_tagging(Bucket="mc-tagged-copy", Key="a")["TagSet"]
    assert copied == [{"Key": "hidden", "Value": "x y+z"}, {"Key": "k", "Value": ""}]
    mc("anonymous", "set", "download", "dfs/mc-tagged")
    wait_until(lambda: gateway.send("HEAD", "/mc-tagged/a")[0] == 200, WAIT_S, "the bucket is public")
    with closing(HTTPConnection(gateway.address, timeout=WAIT_S)) as connection:
        connection.request("HEAD", "/mc-tagged/a", headers={"x-amz-tagging-directive": "ACCESS"})
        response = connection.getresponse()
        assert (response.status, response.getheader("x-amz-tagging")) == (200, None)


@pytest.mark.full
def test_mc_finds_the_gateway_ready(mc):
    assert "is ready" in mc("ready", "dfs")


@pytest.mark.full
@needs("node")
@pytest.mark.skipif(not NODE_MODULES.is_dir(), reason="the AWS SDK for JavaScript is not installed")
def test_the_javascript_sdk_uploads_by_every_method(client, s3, run, tmp_path):
    s3.create_bucket(Bucket="javascript")
    run("node", str(PROGRAMS / "sdk.cjs"), NODE_PATH=str(NODE_MODULES))
    expected = under_each(["buffer", "stream", "copy", "presigned", "parts"])
    assert local_tree(tmp_path / "back") == cluster_tree(client, "/s3/javascript") == expected


@pytest.mark.full
@needs("javac")
def test_the_http_client_of_java_replaces_objects_although_it_offers_an_upgrade(
    client, gateway, credentials, run, tmp_path
):
    methods, requests = ["sized", "expect", "chunked"], []
    with gateway.boto3(credentials, signature_version="s3v4") as s3:
        s3.create_bucket(Bucket="java")
        for method, name in itertools.product(methods, FILES):
            target = {"Bucket": "java", "Key": f"{method}/{name}"}
            s3.put_object(**target, Body=b"old")
            requests.append(f"{method}\t{s3.generate_presigned_url('put_object', target)}\tsource/{name}")
            requests.append(f"get\t{s3.generate_presigned_url('get_object', target)}\tback/{method}/{name}")
    (tmp_path / "requests").write_text("\n".join(requests), encoding="utf-8")
    assert run("java", "-XX:TieredStopAtLevel=1", str(PROGRAMS / "Transfer.java")).split() == ["200"] * len(requests)
    assert local_tree(tmp_path / "back") == cluster_tree(client, "/s3/java") == under_each(methods)


@pytest.mark.guarantee("S3 requests survive a leader election")
@pytest.mark.parametrize("library", sampled(["boto3", "minio", "s3fs", "pyarrow", "polars", "duckdb"], ["boto3"]))
def test_a_library_survives_the_death_of_the_leader(cluster, client, s3, run, tmp_path, library):
    for module in (library, "duckdb_extension_httpfs") if library == "duckdb" else (library,):
        if importlib.util.find_spec(module) is None:
            pytest.skip(f"{module} is not installed")
    s3.create_bucket(Bucket=library)
    with leader_killed(cluster, client, f"/s3/{library}"):
        run(sys.executable, "-P", str(PROGRAMS / "libraries.py"), library)
    assert local_tree(tmp_path / "back") == digests(FILES)
    stored = cluster_tree(client, f"/s3/{library}")
    if library in ("polars", "duckdb"):
        assert stored.keys() == {"first.parquet", "second.parquet"}
    else:
        assert stored == digests(FILES)


@pytest.mark.full
@pytest.mark.guarantee("An ETag ends with its content")
def test_background_compaction_keeps_the_etag(client, s3):
    """Runs before the mount test: deleted files keep their chunks until the lease of that mount has expired."""
    s3.create_bucket(Bucket="compacted")
    s3.put_object(Bucket="compacted", Key="whole", Body=FILES["large"][: 4 * MIB])
    upload = {"Bucket": "compacted", "Key": "k"}
    upload["UploadId"] = s3.create_multipart_upload(**upload, Metadata={"a": "b"})["UploadId"]
    source = {"CopySource": "compacted/whole", "CopySourceRange": f"bytes=0-{MIB - 1}"}
    part = {"PartNumber": 1, "ETag": s3.upload_part_copy(**upload, PartNumber=1, **source)["CopyPartResult"]["ETag"]}
    etag = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})["ETag"]

    def handles():
        return [extent.handle for extent in client._download.extents("/s3/compacted/k")[1]]

    before = handles()
    client.delete("/s3/compacted/whole", skip_trash=True)  # three quarters of the chunk are now dead
    wait_until(lambda: handles() != before, WAIT_S, "the chunk is rewritten", interval_s=0.2)
    got = s3.get_object(Bucket="compacted", Key="k")
    assert (got["ETag"], got["Metadata"], got["Body"].read()) == (etag, {"a": "b"}, FILES["large"][:MIB])


@contextmanager
def mounted(cluster, base):
    require_permission(base / "try")
    (folder := base / "mount").mkdir()
    try:
        assert cluster.run_cli("mount", "-o", f"log={folder}.log", str(folder)).returncode == 0
        yield folder
        assert cluster.run_cli("umount", str(folder)).returncode == 0
    finally:
        cut(base)


@pytest.mark.full
@pytest.mark.guarantee("An ETag ends with its content")
@pytest.mark.skipif(bool(why_not_mountable()), reason=why_not_mountable())
def test_an_object_edited_in_a_mount_has_new_bytes_and_a_new_etag(cluster, client, s3, run, tmp_path):
    edits = {
        "printf X | dd of={} bs=1 seek=1 conv=notrunc": b"fXur",
        "printf X >> {}": b"fourX",
        "printf five > {}": b"five",
        "truncate -s 2 {0}; truncate -s 4 {0}": b"fo\0\0",
        "sed -i s/f/t/ {}": b"tour",
        "cp -a {0} {0}.new; printf p 1<> {0}.new; mv {0}.new {0}": b"pour",
    }
    s3.create_bucket(Bucket="mounted")
    client.chown("/s3/mounted", os.geteuid(), os.getegid())
    s3.put_object(Bucket="mounted", Key="d/marker/")
    (old,) = {s3.put_object(Bucket="mounted", Key=f"d/{index}", Body=b"four")["ETag"] for index in range(len(edits))}
    with mounted(cluster, tmp_path.resolve()) as folder:
        assert run("cp", "-a", f"{folder}/s3/mounted/d", "copy") == ""
        assert ((tmp_path / "copy/0").read_bytes(), (tmp_path / "copy/marker").is_dir()) == (b"four", True)
        for index, (script, content) in enumerate(edits.items()):
            run("sh", "-ec", script.format(f"{folder}/s3/mounted/d/{index}"))
            got = s3.get_object(Bucket="mounted", Key=f"d/{index}")
            assert (got["Body"].read(), got["ETag"] != old) == (content, True), script


@pytest.mark.full
def test_https(cluster, credentials, tmp_path):
    certificate, private_key = write_certificate(tmp_path)
    options = "--root", "/s3", "--certificate", str(certificate), "--private-key", str(private_key)
    with running_gateway(cluster, *options) as secure, secure.boto3(credentials, verify=str(certificate)) as s3:
        assert secure.url.startswith("https://")
        s3.create_bucket(Bucket="secure")
        for content in FILES.values():  # over HTTPS, boto3 sends aws-chunked bodies with a checksum trailer
            s3.put_object(Bucket="secure", Key="k", Body=content)
            got = s3.get_object(Bucket="secure", Key="k", ChecksumMode="ENABLED")
            assert (got["Body"].read() == content, "ChecksumCRC32" in got) == (True, True)
