"""Parsing of lifecycle rules, and the time at which they expire an object."""

import pytest

from dfs.client.object_metadata.stored_tags import tag_xattrs
from dfs.net.parts import FileStatus, Kind
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.lifecycle import DAY_MS, Rule, enabled_rules, expiry_of, normalized

DAYS = "<Expiration><Days>2</Days></Expiration>"
ABORT = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>3</DaysAfterInitiation></AbortIncompleteMultipartUpload>"
TAG = "<Tag><Key>k</Key><Value>v</Value></Tag>"
ABOVE, BELOW = "<ObjectSizeGreaterThan>5</ObjectSizeGreaterThan>", "<ObjectSizeLessThan>9</ObjectSizeLessThan>"


def configuration(*rules, status="Enabled"):
    markup = "".join(f"\r\n <Rule><Status>{status}</Status>{rule}</Rule>" for rule in rules)
    return f'<LifecycleConfiguration xmlns="a">{markup}</LifecycleConfiguration>'


def parsed(*rules, encoding="utf-8", **options):
    return enabled_rules(normalized(configuration(*rules, **options).encode(encoding)))


def on(date):
    return f"<Expiration><Date>{date}</Date></Expiration>"


def file(mtime_ms=0, ctime_ms=0, size=7, tags=()):
    return FileStatus(
        "k", Kind.FILE, size, size, mtime_ms, 1, 1, 1, 1, ctime_us=ctime_ms * 1000, xattrs=tag_xattrs(tags)
    )


@pytest.mark.parametrize(
    ("markup", "expected"),
    [
        (DAYS, {"days": 2}),
        (f"<Filter/>{DAYS}{ABORT}", {"days": 2, "upload_days": 3}),
        (f"<Prefix> a&amp;b/ </Prefix>{DAYS}", {"prefix": " a&b/ ", "days": 2}),
        (
            f"<Filter><And><Prefix>a</Prefix>{TAG}{ABOVE}{BELOW}</And></Filter>{DAYS}",
            {"prefix": "a", "tags": (("k", "v"),), "size_above": 5, "size_below": 9, "days": 2},
        ),
        (
            f"<Prefix/><Filter><Prefix>a/</Prefix><And><Prefix>a</Prefix>{TAG}</And></Filter>{DAYS}",
            {"prefix": "a/", "tags": (("k", "v"),), "days": 2},
        ),
        (on("1970-01-03T00:00:00.000Z"), {"days": 1, "date_ms": 2 * DAY_MS}),
        (
            "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>",
            {"expires_markers": True},
        ),
        (
            "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>",
            {"noncurrent_days": 1},
        ),
    ],
)
def test_a_rule_has_all_of_its_conditions_and_only_its_own_actions(markup, expected):
    assert parsed(markup) == (Rule("rule-1", **expected),)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_saved_file_may_have_a_byte_order_mark(encoding):
    assert parsed(f"<Prefix>é/</Prefix>{DAYS}", encoding=encoding)[0].prefix == "é/"


def test_a_disabled_rule_is_validated_but_has_no_effect():
    assert parsed(DAYS, status="Disabled") == ()
    with pytest.raises(S3Error, match="InvalidArgument"):
        parsed(on("soon"), status="Disabled")
    with pytest.raises(S3Error, match="MalformedXML"):
        parsed(DAYS, status="enabled")


def test_rules_without_an_id_get_an_unused_one():
    rules = parsed(DAYS, f"<ID>rule-1</ID>{DAYS}", f"<ID/>{DAYS}")
    assert [rule.id for rule in rules] == ["rule-2", "rule-1", "rule-3"]


@pytest.mark.parametrize(
    ("rules", "code"),
    [
        ([], "MalformedXML"),
        ([DAYS] * 1001, "MalformedXML"),
        (["<Prefix>a</Prefix>"], "MalformedXML"),
        (["<Expiration/>"], "MalformedXML"),
        ([DAYS + DAYS], "MalformedXML"),
        ([f"<Filter>logs/</Filter>{DAYS}"], "MalformedXML"),
        ([f"<Filter><prefix>logs/</prefix></Filter>{DAYS}"], "MalformedXML"),
        ([f"<Filter><Prefix><Value>logs/</Value></Prefix></Filter>{DAYS}"], "MalformedXML"),
        ([TAG + DAYS], "MalformedXML"),
        (["<Filter>" * 50_000 + "</Filter>" * 50_000 + DAYS], "MalformedXML"),
        (["<Expiration><Days>1</Days><Date>2030-01-01</Date></Expiration>"], "MalformedXML"),
        ([f"<ID>{'a' * 256}</ID>{DAYS}"], "InvalidArgument"),
        ([f"<ID>a</ID>{DAYS}"] * 2, "InvalidArgument"),
        *(([DAYS.replace("2", days)], "InvalidArgument") for days in ("0", "-1", "", "1.5", "9" * 19)),
        *(([on(date)], "InvalidArgument") for date in ("", "20300101", "2030-01-01T01:00Z", "2030-01-01T00:00+01:00")),
        *(([f"<Prefix>{it}</Prefix>{DAYS}"], "InvalidArgument") for it in ("/", "a/.snapshot/", ".s3-uploads/", "../")),
        ([f"<Prefix>a</Prefix><Filter><Prefix>b</Prefix></Filter>{DAYS}"], "InvalidArgument"),
        ([f"<Filter><And>{ABOVE.replace('5', '9')}{BELOW}</And></Filter>{DAYS}"], "InvalidArgument"),
        ([f"<Filter><And>{TAG}{TAG}</And></Filter>{DAYS}"], "InvalidTag"),
        ([f"<Filter><Tag/></Filter>{DAYS}"], "InvalidTag"),
        ([f"<Filter>{TAG}</Filter>{ABORT}"], "InvalidRequest"),
        ([f"{DAYS}<Transition><Days>1</Days></Transition>"], "NotImplemented"),
    ],
)
def test_a_rule_that_would_not_be_enforced_as_written_is_refused(rules, code):
    with pytest.raises(S3Error, match=code):
        parsed(*rules)


@pytest.mark.parametrize(
    ("status", "day"),
    [(file(), 3), (file(DAY_MS - 1), 3), (file(DAY_MS), 4), (file(-9 * DAY_MS, 5 * DAY_MS), 8), (file(9 * DAY_MS), 12)],
)
def test_an_object_expires_at_the_midnight_after_the_later_of_mtime_and_ctime(status, day):
    assert expiry_of(parsed(DAYS), "k", status)[0] == day * DAY_MS


def test_a_date_spares_an_object_for_a_day():
    rules = parsed(on("1970-01-11"))
    assert expiry_of(rules, "k", file())[0] == 10 * DAY_MS
    assert expiry_of(rules, "k", file(ctime_ms=50 * DAY_MS))[0] == 52 * DAY_MS


def test_the_earliest_rule_that_selects_an_object_expires_it():
    narrow = f"<Filter><And><Prefix>a/</Prefix>{TAG}{ABOVE}{BELOW}</And></Filter>{DAYS}"
    rules, tags = parsed(DAYS.replace("2", "30"), narrow, ABORT), (("k", "v"), ("other", ""))
    assert expiry_of(rules, "a/k", file(tags=tags))[1].id == "rule-2"
    others = [file(), file(tags=(("k", "V"),)), file(size=5, tags=tags), file(size=9, tags=tags)]
    for key, status in [("ab", file(tags=tags)), *(("a/k", status) for status in others)]:
        assert expiry_of(rules, key, status)[1].id == "rule-1"
    assert expiry_of(rules[1:], "b", file()) is None
