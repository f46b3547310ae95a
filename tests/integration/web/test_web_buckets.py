"""The marks, details and settings of S3 buckets in the dashboard, in Chromium and against a real gateway."""

import itertools
import json

import pytest

from dfs.testing.cluster import WAIT_S, wait_until
from dfs.web.bucket_presets import policy_content
from tests.support.frontends.s3 import new_credentials, running_gateway
from tests.support.frontends.web import Visitor

pytestmark = pytest.mark.full

MARKUP = "<b>x</b> `a`"
_numbers = itertools.count()


@pytest.fixture(scope="module")
def gateway(cluster):
    with running_gateway(cluster) as made:
        yield made


@pytest.fixture
def bucket(client):
    """A bucket with two files. A key of the same name owns it."""
    name = f"bucket-{next(_numbers)}"
    client.put_many({f"/{name}/{key}": b"x" for key in ("pub/a", "other")}, parents=True)
    yield name
    client.delete(f"/{name}", recursive=True, skip_trash=True)


@pytest.fixture
def s3(gateway, client, bucket):
    with gateway.boto3(new_credentials(client, bucket, f"/{bucket}")) as made:
        yield made


def shows_marks(page, expected):
    script = """return Object.fromEntries([...document.querySelectorAll("#files .named")].map((row) =>
        [row.querySelector(".entry").textContent, [...row.querySelectorAll(".badge")].map((it) => it.textContent)]))"""
    wait_until(lambda: expected.items() <= page.browser.execute_script(script).items(), WAIT_S, f"marks are {expected}")


def test_operator_publishes_a_prefix_and_revoking_its_key_says_what_stops(gateway, s3, page, bucket):
    page.open(f"files?path=/{bucket}")
    page.press("Bucket settings")
    page.press("Edit access")
    page.choose("Access", "Everyone can read, list")
    page.shows("dialog .notice.bad:not([hidden])", "replace and delete")
    page.choose("Acts as the access key", bucket)
    page.submit("Save", Only_for_names_that_begin_with="pub/")
    page.shows("dialog .setting", "upload and delete files whose name begins with pub/")
    page.press("Close")
    assert [gateway.send("PUT", f"/{bucket}/{key}", b"new")[0] for key in ("pub/a", "other")] == [200, 403]
    shows_marks(page, {"pub": ["public", "publicly writable"], "other": []})
    page.shows("#bucket-notice", "Everyone can upload or delete some files")
    page.open("files?path=/")
    shows_marks(page, {bucket: ["partly public", "partly publicly writable"]})
    page.open("overview")
    page.shows("#advice", "bucket_publicly_writable")

    page.open(f"keys?search={bucket}")
    page.press(f"Revoke {bucket}")
    page.shows("dialog .summary", f"/{bucket}public access")
    page.press("Revoke")
    page.shows(".notice.good", "is revoked")
    page.open(f"files?path=/{bucket}")
    shows_marks(page, {"pub": []})
    page.press("Bucket settings")
    page.shows("dialog .notice.warn", "is revoked")


def test_owner_edits_cors_and_expiry_and_keeps_the_other_rules(s3, page_with_key, bucket):
    tagged = {
        "ID": MARKUP,
        "Status": "Enabled",
        "Filter": {"Tag": {"Key": "a", "Value": "b"}},
        "Expiration": {"Days": 9},
    }
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [tagged]})
    page = page_with_key("read,list,write", f"/{bucket}")
    page.press("Bucket settings")
    page.press("Edit CORS")
    page.submit("Save", Allowed_origins="app.example.com")
    page.shows("dialog .notice", "is not an origin")
    page.submit("Save", Allowed_origins="https://app.example.com")
    page.press("Add an expiry rule")
    page.submit("Add rule", Days_after_the_last_change="0")
    page.shows("dialog .notice", "“Days after the last change” must be a whole number from 1")
    page.submit("Add rule", Days_after_the_last_change="7", Only_for_names_that_begin_with="pub/")
    page.shows("dialog .setting li", "Files whose name begins with pub/ expire after 7 days")
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"][0]["AllowedOrigins"] == ["https://app.example.com"]
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"][0] == tagged
    page.press(f"Remove the rule {MARKUP}")
    page.press("Remove")
    wait_until(lambda: len(page.texts("dialog .setting li")) == 1, WAIT_S, "one rule is left")
    page.press("Close")
    shows_marks(page, {"pub": ["expiring"], "other": []})

    page = page_with_key("append", f"/{bucket}/pub")  # which can upload, but not list
    page.shows("#bucket-notice", "Files here expire and are deleted 7 days after their last change")


def test_marks_follow_a_deny_and_the_form_warns_before_it_removes_one(s3, page, bucket):
    policy = json.loads(policy_content("read", bucket, ""))
    policy["Statement"].append(policy["Statement"][0] | {"Effect": "Deny", "Resource": f"arn:aws:s3:::{bucket}/pub/*"})
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy))
    page.open(f"files?path=/{bucket}")
    shows_marks(page, {"pub": [], "other": ["public"]})
    page.shows("#bucket-notice", "Everyone can read some files")
    page.press("Bucket settings")
    page.press("Edit access")
    page.shows("dialog .notice.bad:not([hidden])", "removes its Deny statements")


def test_details_show_the_type_metadata_and_tags_of_an_object(s3, page, bucket):
    s3.put_object(Bucket=bucket, Key="k", ContentType="image/png", Metadata={"note": MARKUP}, Tagging="state=new")
    page.open(f"files?path=/{bucket}")
    page.act("k", "Details")
    page.shows("dialog dl")
    assert {"Content typeimage/png", f"note{MARKUP}", "statenew"} <= set(page.texts("dialog dl div"))


def test_a_change_needs_the_rights_the_current_version_and_a_fitting_key(client, dashboard, operator, s3, bucket):
    def change(visitor, path=f"/{bucket}", **fields):
        version = operator.get("bucket", path=f"/{bucket}").json["version"]
        body = json.dumps({"version": version, "access": "public", **fields})
        return visitor.send("POST", "/api/bucket/access", body, path=path).status

    for number, (root, rights) in enumerate([("", "read,list,append"), ("/pub", "read,list,write")]):
        key, user = client.keys.create(f"{bucket}-{number}", f"/{bucket}{root}", rights), Visitor(dashboard.url)
        user.log_in(key_file=client.keys.key_file(key).to_text())
        assert (change(user), user.get("bucket", path=f"/{bucket}").status) == (403, 403)
        assert change(operator, key=key.key_id.hex()) == 400
    owner = next(it for it in operator.get("bucket", path=f"/{bucket}").json["keys"] if it["name"] == bucket)["id"]
    assert change(operator, key=owner, version="stale") == 409
    assert change(operator, key=owner, prefix="*") == change(operator, f"/{bucket}/pub", key=owner) == 400
    assert not s3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"]["IsPublic"]


def test_a_policy_always_acts_as_the_key_that_saves_it(client, dashboard, operator, s3, bucket):
    s3.put_bucket_policy(Bucket=bucket, Policy=policy_content("read", bucket, "").decode())
    key, user = client.keys.create(f"{bucket}-second", f"/{bucket}", "read,list,write"), Visitor(dashboard.url)
    user.log_in(key_file=client.keys.key_file(key).to_text())
    body = {"version": user.get("bucket", path=f"/{bucket}").json["version"], "access": "public", "removed_id": "x"}
    assert user.send("POST", "/api/bucket/access", json.dumps(body), path=f"/{bucket}").status == 200
    assert operator.get("bucket", path=f"/{bucket}").json["policy"]["key"]["id"] == key.key_id.hex()
