"""The reports of changes that were not applied become events of their claims. `make kubernetes` uses the real API."""

import base64
import dataclasses
import threading
from pathlib import Path

import pytest

from dfs.admin.local.ports import free_ports
from dfs.csi import events, node_key, publications
from dfs.csi.events import Events, describe
from dfs.csi.kubernetes_api import KubernetesApi
from dfs.csi.state import UNSENT, NodeState
from dfs.errors import ConfigError
from dfs.mount.handover.saved import REPORT
from dfs.runtime.log import format_value
from tests.support.kubernetes.api_server import running_api_server

VOLUME = "/api/v1/persistentvolumes/pv-1"
CLAIM = {"namespace": "shop", "name": "journal", "uid": "1234"}
TARGET = Path("/var/lib/kubelet/pods/5678/volumes/kubernetes.io~csi/pv-1/mount")


def line(event, **fields):
    words = " ".join(f"{name}={format_value(value)}" for name, value in fields.items())
    return f"2027-01-04T17:53:34.265Z ERROR /staged mount mount_{event} {words}\n"


def superseded(name):
    return line("changes_superseded", path=f"/v/{name}", saved_as=f"/v/{name}.superseded-5-6")


@pytest.fixture
def server(tmp_path):
    with running_api_server(tmp_path) as server:
        server.objects[VOLUME] = {"spec": {"claimRef": CLAIM}}
        yield server


@pytest.fixture
def state(tmp_path):
    return NodeState(tmp_path / "state", tmp_path / "key")


@pytest.fixture
def report(state):
    """The path of the report of a published volume."""
    directory = state.home("one") / UNSENT / "mount"
    directory.mkdir(parents=True)
    publications.record(state, "one", TARGET)
    return directory / REPORT


@pytest.fixture
def post(server, state):
    """Runs a new node plugin once, and returns the events that it has added."""

    def post(api=server.client):
        before = set(server.objects)
        Events(state, api, "dfs.csi", "node-7").run_once()
        return [event for path, event in server.objects.items() if path not in before]

    return post


def test_a_report_becomes_a_warning_of_the_claim(server, report, post):
    report.write_text(superseded("log"))
    (event,) = post()
    assert f"/api/v1/namespaces/shop/events/{event['metadata']['name']}" in server.objects
    assert event["involvedObject"] == CLAIM | {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    assert (event["type"], event["reason"]) == ("Warning", "ChangesNotApplied")
    assert event["message"] == (
        "Changes that a pod left on the node node-7 were not applied to the volume. "
        f"/v/log is in the trash; run `dfs undelete /v/log.superseded-5-6`. The node lists them in {report}"
    )


def test_each_complete_line_is_posted_once_even_after_its_event_has_expired(server, report, post):
    report.write_text(superseded("a") + superseded("b")[:-9])
    (event,) = post()
    assert "/v/b" not in event["message"]
    server.objects = {VOLUME: server.objects[VOLUME]}
    assert post() == []
    report.write_text(superseded("a") + superseded("b"))
    (event,) = post()
    assert "/v/a" not in event["message"]
    assert "/v/b.superseded-5-6" in event["message"]


def test_a_report_that_is_removed_and_written_again_is_posted_from_its_start(report, post):
    for name in "ab":
        report.write_text(superseded(name))
        (event,) = post()
        assert f"/v/{name}" in event["message"]
        report.unlink()


def test_a_failed_request_is_repeated(server, report, post):
    report.write_text(superseded("log"))
    assert post(dataclasses.replace(server.client, port=free_ports(1)[0])) == []
    for status in (403, 503):
        server.failure = status
        assert post() == []
    server.failure = 0
    assert len(post()) == 1


def test_a_plugin_that_is_killed_after_its_request_posts_no_second_event(state, report, post):
    report.write_text(superseded("log"))
    assert len(post()) == 1
    (posted,) = state.home("one").glob("posted-*")
    posted.unlink()
    assert post() == []
    assert posted.exists()


@pytest.mark.parametrize("objects", [{}, {VOLUME: {"spec": {}}}], ids=["deleted", "unbound"])
def test_a_volume_without_a_claim_is_given_up(server, report, post, objects):
    report.write_text(superseded("log"))
    server.objects = dict(objects)
    assert post() == []
    server.objects[VOLUME] = {"spec": {"claimRef": CLAIM}}
    assert post() == []


def test_the_files_of_the_plugin_are_not_unsent_data(state, report, post):
    report.write_text(superseded("log"))
    assert post()
    assert state.files("one") == [report]


def test_the_message_names_local_copies_and_losses():
    lines = [
        line("changes_copied", path="/v/a b.superseded-5-6", local_file="/copies/x-a b"),
        line("changes_superseded", path="/v/a b", saved_as=""),
        line("changes_discarded", path='/v/" saved_as=/forged', reason="the file was deleted"),
    ]
    assert describe(lines, "node-7", Path("/report")).split(". ")[1:-1] == [
        '"/v/a b.superseded-5-6" is on the node in "/copies/x-a b"',
        r'"/v/\" saved_as=/forged": "the file was deleted"',
    ]


def test_the_message_for_many_files_has_the_first_ones_and_the_count():
    message = describe([superseded(number) for number in range(1000)], "node-7", Path("/report"))
    assert message.count("dfs undelete") == 3
    assert message.endswith("These are the first 3 of 1000 changes. The node lists them in /report")


def test_nothing_happens_outside_kubernetes(state, tmp_path, monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    publications.record(state, "one", Path("/mnt/pod"))
    events.start(state, "dfs.csi", "node-7")
    assert not list(tmp_path.iterdir())
    assert "dfs events" not in [thread.name for thread in threading.enumerate()]
    with pytest.raises(ConfigError, match="no Kubernetes service account"):
        node_key.store("key", "text")


def test_the_key_of_the_nodes_is_stored_in_the_namespace_of_the_pod(server, monkeypatch):
    monkeypatch.setattr(KubernetesApi, "of_pod", lambda: server.client)
    secret = server.objects["/api/v1/namespaces/storage/secrets/key"] = {}
    node_key.store("key", "text")
    assert base64.b64decode(secret["data"]["key"]) == b"text"
