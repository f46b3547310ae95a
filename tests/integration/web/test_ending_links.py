"""One share link can be ended for good, at the HTTP level and in Chromium."""

import hmac
import json
from urllib.parse import parse_qsl, urlencode, urlsplit

import msgspec
import pytest

from dfs.net.security.access_key import derive_secret
from dfs.testing.cluster import ClusterUnderTest
from tests.support.frontends.share_links import INVALID, REVOKED, fetch, refusal, share
from tests.support.frontends.web import Visitor, running_dashboard

pytestmark = pytest.mark.full
NO_EXTRA_ACCESS = pytest.mark.guarantee("The dashboard grants no extra access")


@pytest.fixture
def path(client, home):
    client.put(b"shared", made := f"{home}/f")
    return made


@pytest.fixture
def user(client, dashboard, home):
    """A function that logs in with a new key that can only read `home`."""

    def log_in(name):
        key = client.keys.create(f"{name}{home.replace('/', '-')}", home, "read")
        visitor = Visitor(dashboard.url)
        assert visitor.log_in(key_file=client.keys.key_file(key).to_text()).status == 200
        return visitor

    return log_in


def end(visitor, url):
    return visitor.send("POST", "/api/share/end", json.dumps(url))


def query_of(url):
    return dict(parse_qsl(urlsplit(url).query, keep_blank_values=True))


def as_in_release_0_7(client, url):
    """Return a link without a nonce, signed as that release does."""
    query = query_of(url)
    del query["nonce"], query["signature"]
    secret = client.access.load_key().ring.refresh().current
    signing_key = derive_secret(secret.derivation, b"dashboard share.", 0)
    query["signature"] = hmac.digest(signing_key, msgspec.json.encode([*query.values()]), "sha256")[:16].hex()
    return f"{url.partition('?')[0]}?{urlencode(query)}"


@NO_EXTRA_ACCESS
def test_an_ended_link_stays_ended_when_its_file_returns(client, home, path, user):
    alice = user("alice")
    ended = share(alice, path)
    other = share(alice, path)
    client.snapshots.create(home, "before")
    assert end(alice, ended).json == end(alice, ended).json == {"path": path}

    def outcomes():
        return refusal(ended), fetch(other).body

    assert outcomes() == (REVOKED, b"shared")
    client.rename(path, f"{home}/away")
    client.rename(f"{home}/away", path)
    assert outcomes() == (REVOKED, b"shared")
    client.delete(path)
    client.undelete(path)
    assert outcomes() == (REVOKED, b"shared")
    client.snapshots.restore(home, "before")
    assert outcomes() == (REVOKED, b"shared")


def test_links_that_expire_in_the_same_second_end_separately(client, dashboard, home, path):
    key = client.keys.create(f"brief{home.replace('/', '-')}", home, "read", expires_ms=client.keys.now_ms() + 600_000)
    visitor = Visitor(dashboard.url)
    visitor.log_in(key_file=client.keys.key_file(key).to_text())
    first, second = (share(visitor, path) for _ in range(2))
    assert query_of(first)["expires"] == query_of(second)["expires"]  # that of the key
    end(visitor, first)
    assert (refusal(first), fetch(second).status) == (REVOKED, 200)


@NO_EXTRA_ACCESS
def test_only_the_creator_and_the_operator_can_end_a_link(dashboard, operator, path, user):
    alice = user("alice")
    bob = user("bob")
    of_alice = share(alice, path)
    of_operator = share(operator, path)
    assert end(Visitor(dashboard.url), of_alice).status == 401
    assert end(bob, of_alice).status == end(alice, of_operator).status == 403
    assert fetch(of_alice).status == fetch(of_operator).status == 200
    assert end(operator, of_alice).status == end(operator, of_operator).status == 200
    assert refusal(of_alice) == refusal(of_operator) == REVOKED
    assert query_of(of_alice)["signature"] not in dashboard.log_path.read_text()


@NO_EXTRA_ACCESS
def test_no_other_spelling_of_an_ended_link_works(dashboard, operator, path):
    url = share(operator, path)
    for text in "", "nonsense", "http://[", url[:-1], f"{dashboard.url}/share?path=%ff":
        assert end(operator, text).status == 400
    assert end(operator, f" {url}&utm_source=mail#top\n").status == 200
    query = query_of(url)
    assert refusal(f"{dashboard.url}/share?{urlencode(sorted(query.items()))}") == REVOKED
    for change in {"nonce": ""}, {"nonce": "", "login": query["nonce"]}, {"expires": f"0{query['expires']}"}:
        assert refusal(f"{dashboard.url}/share?{urlencode(query | change)}") == INVALID


def test_a_link_of_release_0_7_works_and_can_be_ended(client, path, user):
    alice = user("alice")
    current = share(alice, path)
    old = as_in_release_0_7(client, current)
    assert fetch(old).body == b"shared"
    assert end(alice, old).status == 200
    assert (refusal(old), fetch(current).status) == (REVOKED, 200)


@NO_EXTRA_ACCESS
def test_a_link_stays_ended_after_a_restore_of_the_root_a_leader_change_and_an_outage(tmp_path):
    with ClusterUnderTest(tmp_path, masters=3, chunk_servers=1, settings={"fsync": "no"}) as cluster:
        with cluster.client() as client, running_dashboard(cluster) as first:
            client.put(b"shared", "/f")
            client.snapshots.create("/", "before")
            operator = Visitor(first.url)
            operator.log_in(code=first.code)
            ended = share(operator, "/f")
            other = share(operator, "/f")
            end(operator, ended)
            client.snapshots.restore("/", "before")
        cluster.kill(cluster.leader())
        leader = cluster.leader()
        with running_dashboard(cluster) as second:
            assert [fetch(url, origin=second.url).status for url in (ended, other)] == [403, 200]
            cluster.kill(leader)
            assert fetch(ended, origin=second.url).status == 503


def test_a_user_ends_a_link_in_its_dialog_and_another_by_pasting_it(home, path, page_with_key):
    page = page_with_key("read,list")
    page.open(f"files?path={home}")

    def create_link():
        page.act("f", "Share…")
        page.submit("Create link")
        return page.find("dialog .copy input").get_property("value")

    pasted = create_link()
    assert "rename" not in page.texts("dialog")[0]
    page.press("Close")
    shown = create_link()
    page.press("End link…")
    page.submit("End link")
    page.shows("dialog .notice.good", f"The link to {path} no longer works.")
    page.press("Close")
    page.lacks("dialog")
    assert (refusal(shown), fetch(pasted).status) == (REVOKED, 200)

    page.press("End a share link…")
    page.submit("End link", Share_link=pasted[:-1])
    page.shows("dialog .notice.bad", "paste the whole link")
    page.submit("End link", Share_link=pasted)
    page.shows("dialog .notice.good", "no longer works")
    page.browser.get(pasted)
    page.shows("h1", REVOKED[1])
