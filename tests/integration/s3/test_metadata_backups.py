"""An object whose backup was edited is restored with its metadata, and without a stale digest.

tests/integration/recovery/test_restore_drill.py restores unedited backups through a default mount.
"""

import os
import shutil
import subprocess
from types import SimpleNamespace

import pytest

from dfs.client import ClusterAccess
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.frontends.s3 import new_credentials, running_gateway
from tests.support.mount.fuse_mounts import MountPair, cut, require_permission, why_not_mountable

pytestmark = pytest.mark.full

NOT_ASCII = "städte"
KEYS = ("cv.html", "empty", "folder/", "folder/parts", "long", "edited", "grown", "tagged", NOT_ASCII)
EDITED = ("edited", "grown")
EDIT = "printf X | dd of=copy/edited conv=notrunc status=none; echo more >>copy/grown"
# $1 is a snapshot of the bucket, $2 is the new bucket, and the working directory is local.
METHODS = {
    "rsync": 'rsync -aAX "$1/" copy; edit; rsync -aAX copy/ "$2"',
    "rsync --inplace": """
        rsync -aAX "$1/" copy; rsync -aAX --inplace copy/ "$2"
        rsync -aAX --inplace --ignore-times --exclude tagged copy/ "$2"
        edit; rm "$2/edited" "$2/grown"; rsync -aAXc --inplace copy/ "$2"
    """,
    "cp": 'cp -a "$1" copy; edit; cp -a copy "$2"',
    "tar": """
        mkdir copy "$2"; tar -C "$1" --xattrs -c . | tar -C copy --xattrs -x; edit
        tar -C copy --xattrs -c . | tar -C "$2" --xattrs -x
    """,
}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A gateway, a default mount with the cluster's secret, and one with close=async and an access key."""
    if reason := why_not_mountable():
        pytest.skip(reason)
    base = tmp_path_factory.mktemp("backups").resolve()
    require_permission(base / "try")
    with ClusterUnderTest(base, masters=1, chunk_servers=1) as cluster, cluster.client() as client:
        client.chown("/", os.geteuid(), os.getegid())
        pair = MountPair(SimpleNamespace(access=lambda: ClusterAccess.from_config(cluster.config)), base)
        try:
            pair.mount(pair.first)
            pair.second.mkdir()
            pair.dfs("key", "create", "mount", "--path", "/", "--rights", "read,list,write", "--output", "mount.key")
            pair.dfs("--key-file", "mount.key", "mount", "-o", f"close=async,log={pair.second}.log", str(pair.second))
            with running_gateway(cluster) as gateway, gateway.boto3(new_credentials(client, "owner")) as s3:
                fill(s3)
                client.put(b"no ETag", "/source/tagged")
                s3.put_object_tagging(Bucket="source", Key="tagged", Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
                client.snapshots.create("/source", "backup")
                yield pair, s3
        finally:
            cut(base)


def fill(s3):
    s3.create_bucket(Bucket="source")
    headers = {"ContentType": "text/plain", "ContentDisposition": "attachment", "ContentEncoding": "gzip"}
    described = {"Bucket": "source", "Metadata": {"owner": "42"}, "Tagging": "k=v&st%C3%A4dte=", **headers}
    for key in "cv.html", NOT_ASCII, *EDITED:
        s3.put_object(Key=key, Body=b"<b>x</b>", ChecksumAlgorithm="SHA1", **described)
    for key in "empty", "folder/":
        s3.put_object(Key=key, **described)
    s3.put_object(Bucket="source", Key="long", Body=b"x", Metadata={"list": ",".join(map(str, range(1500)))})
    upload = s3.create_multipart_upload(Key="folder/parts", ChecksumAlgorithm="SHA256", **described)
    upload = {name: upload[name] for name in ("Bucket", "Key", "UploadId")}
    parts = []
    for number, size in (1, 5 * 2**20), (2, 7):
        part = s3.upload_part(PartNumber=number, Body=os.urandom(size), ChecksumAlgorithm="SHA256", **upload)
        parts.append({"PartNumber": number, "ETag": part["ETag"], "ChecksumSHA256": part["ChecksumSHA256"]})
    s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **upload)


def describe(s3, bucket, key):
    headers = s3.head_object(Bucket=bucket, Key=key, ChecksumMode="ENABLED")["ResponseMetadata"]["HTTPHeaders"]
    kept = {name: value for name, value in headers.items() if name not in ("date", "last-modified", "x-amz-request-id")}
    return kept | {"tags": s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]}


def check(s3, bucket):
    for key in KEYS:
        old, new = describe(s3, "source", key), describe(s3, bucket, key)
        if key == "tagged":  # its ETag follows from its version
            del old["etag"], new["etag"]
        if key in EDITED:
            assert new.pop("etag").endswith('-1"')
            old = {name: value for name, value in old.items() if name != "etag" and "checksum" not in name}
            old["content-length"] = "13" if key == "grown" else "8"
        assert new == old, key


@pytest.mark.parametrize(("method", "mount"), [("rsync --inplace", "first"), *((it, "second") for it in METHODS)])
def test_a_tool_restores_the_metadata_and_no_stale_digest(site, tmp_path, method, mount):
    pair, s3 = site
    if not shutil.which(program := method.split()[0]):
        pytest.skip(f"{program} is not installed")
    point, bucket = getattr(pair, mount), f"{method.replace(' -', '')}-{mount}"
    script = f"set -o pipefail; exec 2>&1; edit() {{ {EDIT}; }}; {METHODS[method]}"
    assert not pair.run(
        "bash", "-ec", script, "-", f"{point}/source/.snapshot/backup", f"{point}/{bucket}", cwd=tmp_path
    )
    check(s3, bucket)


def test_a_removal_by_name_fails_and_clearing_the_listed_attributes_keeps_the_metadata(site, tmp_path):
    pair, s3 = site
    if not (shutil.which("rsync") and shutil.which("setfattr")):
        pytest.skip("rsync or setfattr is not installed")

    def run_job(script):
        command = ["sh", "-ec", script, "-", pair.first / "source/cv.html"]
        return subprocess.run(command, process_group=0, capture_output=True, text=True, check=False)

    assert "not permitted" in run_job('setfattr -x user.dfs.s3 "$1"').stderr
    cleared = run_job('for name in $(getfattr "$1" | grep ^user); do setfattr -x $name "$1"; done; getfattr "$1"')
    assert (cleared.returncode, cleared.stdout) == (0, "")
    assert "user.dfs.s3" in run_job('getfattr "$1"').stdout
    pair.run("rsync", "-a", f"{pair.first}/source/", f"{tmp_path}/old")
    for options in "-aAX", "-aAX --inplace --ignore-times":
        restored = run_job(f'rsync {options} {tmp_path}/old/cv.html "$1"')
        assert (restored.returncode, restored.stderr) == (0, "")
    for key in KEYS:
        assert os.getxattr(pair.first / "source" / key, "user.dfs.s3") == os.getxattr(
            pair.first / "source/.snapshot/backup" / key, "user.dfs.s3"
        )
    assert describe(s3, "source", "cv.html")["content-disposition"] == "attachment"


def test_sync_restores_the_metadata_and_no_stale_digest(site, tmp_path):
    pair, s3 = site
    pair.dfs("sync", "-aHAX", "dfs:/source/.snapshot/backup", f"{tmp_path}/copy")
    compared = pair.run("rsync", "-naAXi", f"{pair.first}/source/", f"{tmp_path}/copy") if shutil.which("rsync") else ""
    assert not compared, "a mount shows the same attributes"
    pair.run("bash", "-ec", EDIT, cwd=tmp_path)
    pair.dfs("sync", "-aHAX", f"{tmp_path}/copy", "dfs:/synced")
    check(s3, "synced")


def labels(s3, bucket, key):
    found = describe(s3, bucket, key)
    return found.get("content-encoding"), len(found["tags"])


@pytest.mark.parametrize("mount", ["first", "second"])
def test_metadata_passes_to_copies_and_versions_but_not_to_other_files(site, tmp_path, mount):
    pair, s3 = site
    root = getattr(pair, mount) / (bucket := f"derived-{mount}")
    (root / "out").mkdir(parents=True)
    source = pair.first / "source/cv.html"

    def derive(path, original=source):
        path.write_bytes(b"<B>X</B>")
        shutil.copystat(original, path)
        return path

    derive(root / "other")
    derive(root / "out/cv.html")
    derive(root / "temporary").replace(root / "published")
    shutil.move(derive(tmp_path / "cv.html"), root / "cv.html")
    derive(root / "untagged", source.with_name("tagged"))
    derive(root / "from-directory", source.with_name("folder"))
    for name, original in ("filled", "empty"), ("appended", "cv.html"):
        with shutil.copy2(source.with_name(original), root / name).open("ab") as file:
            file.write(b"more")
    pair.run("cp", "-a", "--attributes-only", str(source), f"{root}/attributes")
    (root / "attributes").write_bytes(b"later")
    others = [str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()]

    for name in "copy", "saved", "saved-by-vim":
        shutil.copy2(source, root / name)
    derive(root / "temporary", root / "saved").replace(root / "saved")
    backup = (root / "saved-by-vim").rename(root / "saved-by-vim~")
    (root / "saved-by-vim").write_bytes(b"edited")
    os.setxattr(root / "saved-by-vim", "user.dfs.s3", os.getxattr(backup, "user.dfs.s3"))
    rename = f'tar -C "$1" --xattrs --transform s/cv.html/renamed/ -c cv.html | tar -C {root} --xattrs -x'
    pair.run("sh", "-ec", rename, "-", str(source.parent))
    expected = dict.fromkeys(others, (None, 0)) | dict.fromkeys(
        ["copy", "saved", "saved-by-vim", "renamed"], ("gzip", 2)
    )
    assert len(others) == 9
    assert {key: labels(s3, bucket, key) for key in expected} == expected


def test_a_derived_file_of_the_same_name_never_becomes_a_version(site, tmp_path):
    pair, s3 = site
    (root := pair.first / "later").mkdir()
    source = pair.first / "source/cv.html"
    for directory in root / "touched", root / "unflushed", root / "saved", tmp_path / "local":
        directory.mkdir()
        with (directory / source.name).open("wb") as file:
            file.write(b"derived")
            if directory.name != "unflushed":
                file.flush()
            shutil.copystat(source, file.name)
    script = """
        rsync -aX "$1/local" .; touch */cv.html
        for name in touched local; do mkdir moved-$name; mv $name/cv.html moved-$name; done
        rsync -aX saved/ "$1/backup"; rsync -aX --inplace "$1/backup/" restored
    """
    pair.run("sh", "-ec", script, "-", str(tmp_path), cwd=root)
    keys = [f"{name}/cv.html" for name in ("moved-touched", "moved-local", "unflushed", "saved", "restored")]
    assert {key: labels(s3, "later", key) for key in keys} == dict.fromkeys(keys, (None, 0))


@pytest.mark.parametrize(
    "restore", ['rsync -aHX "$1/" "$2"', 'rsync -aX "$1/" "$2"', 'tar -C "$1" --xattrs -c . | tar -C "$2" --xattrs -x']
)
def test_all_hard_links_of_a_file_without_an_etag_get_its_tags_back(site, tmp_path, restore):
    pair, s3 = site
    source, target = (pair.first / f"{name}-{tmp_path.name[-1]}" for name in ("linked", "relinked"))
    source.mkdir()
    target.mkdir()
    (source / "m").write_bytes(b"no ETag")
    s3.put_object_tagging(Bucket=source.name, Key="m", Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
    wait_until(lambda: bool(os.listxattr(source / "m")), WAIT_S, "the mount's cached attributes have the tags")
    for name in "az":
        os.link(source / "m", source / name)
    pair.run("sh", "-ec", restore, "-", str(source), str(target))
    assert [labels(s3, target.name, key) for key in "amz"] == [(None, 1)] * 3


def test_a_derived_object_keeps_its_own_metadata(site):
    pair, s3 = site
    s3.create_bucket(Bucket="own")
    s3.put_object(Bucket="own", Key="object", Body=b"own", ContentEncoding="br")
    shutil.copystat(pair.first / "source/cv.html", pair.first / "own/object")
    assert labels(s3, "own", "object") == ("br", 0)
    assert b'"br"' in os.getxattr(pair.first / "own/object", "user.dfs.s3")


def test_a_mount_option_hides_the_attribute_also_after_a_handover(site):
    pair, s3 = site
    (point := pair.first.with_name("hidden")).mkdir()
    pair.dfs("mount", "-o", f"no_s3_metadata,log={point}.log", str(point))
    for is_restarted in False, True:
        if is_restarted:
            pair.dfs("mount", "--restart", str(point))
        assert os.listxattr(point / "source/cv.html") == []
        for call in os.getxattr, os.removexattr:
            with pytest.raises(OSError, match="No data"):
                call(point / "source/cv.html", "user.dfs.s3")
    (point / "hidden").mkdir()
    shutil.copy2(pair.first / "source/cv.html", point / "hidden/restored")
    assert labels(s3, "source", "cv.html") == labels(s3, "hidden", "restored") == ("gzip", 2)
