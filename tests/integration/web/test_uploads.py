"""The upload queue in a browser: what its buttons do, and how an upload continues."""

import os
import random
import signal
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from dfs.rules.partial_names import partial_file_name, upload_name
from dfs.testing.cluster import WAIT_S, wait_until
from dfs.web.links import LoginLinks
from tests.support.cutting_relay import CuttingRelay
from tests.support.frontends.web import LISTEN, Dashboard, Page, running_dashboard

pytestmark = pytest.mark.long

MIB = 1024 * 1024
DATA = random.Random(1).randbytes(20 * MIB)


def choose(page, *files):
    page.find("#chooser").send_keys("\n".join(map(str, files)))


def local_file(directory, name, content):
    (path := directory / name).write_bytes(content)
    return path


def names(client, directory):
    return [entry.path for entry in client.list(directory)]


def positions(page):
    script = """return [...document.querySelectorAll("#uploads li")]
        .map((row) => [row.getBoundingClientRect().top + scrollY, row.querySelector("strong").textContent])"""
    return page.browser.execute_script(script)


@pytest.fixture
def files(page, home):
    page.open(f"files?path={home}")
    page.shows("#chooser")
    return page


def test_double_click_replaces_one_file_and_moves_no_row(files, client, home, tmp_path):
    for name in "abc":
        client.put(b"old", f"{home}/{name}")
    choose(files, *(local_file(tmp_path, name, b"new") for name in "abc"))
    files.shows("#conflicts", "3 files")
    before = positions(files)
    files.double_click("Replace", between=lambda: files.shows("h2", "1 of 3"))
    files.press("Skip")
    files.shows("h2", "1 of 2")
    assert positions(files) == before
    assert [client.read_file(f"{home}/{name}")[1] for name in "abc"] == [b"new", b"old", b"old"]


@pytest.mark.parametrize("size", [3, 9 * MIB])
def test_replacement_is_undone_in_the_trash(client, home, page_with_key, tmp_path, size):
    client.put(b"old", f"{home}/f")
    page = page_with_key("read,list,write")
    choose(page, local_file(tmp_path, "f", DATA[:size]))
    page.shows("#uploads", "The old content goes to the trash")
    page.press("Replace")
    page.press("trash")
    assert client.read_file(f"{home}/f")[1] == DATA[:size]
    page.press(f"Restore {home}/f")
    page.press("Replace")
    page.shows(".notice", "Restored")
    assert client.read_file(f"{home}/f")[1] == b"old"
    assert [entry.size for entry in client.list_trash() if entry.path == f"{home}/f"] == [size]


def test_cancel_all_stops_a_dropped_folder(files, client, home, tmp_path):
    for number in range(2000):
        (directory := tmp_path / "tree" / f"{number // 20}").mkdir(parents=True, exist_ok=True)
        local_file(directory, f"{number}", b"x")
    files.drop(tmp_path / "tree")
    files.shows("#uploads .done")
    files.press("Cancel all")
    files.shows("#clear")  # which appears only when nothing is read, waits or is sent
    stored = client.stat(home).file_count
    assert stored < 1000
    files.shows("h2", f"{stored} of ")


def test_cancel_all_stops_a_small_replacement_on_a_slow_link(files, client, home, tmp_path):
    client.put(b"old", f"{home}/f")
    choose(files, local_file(tmp_path, "f", DATA[:900_000]))
    files.browser.set_network_conditions(latency=0, download_throughput=100 * MIB, upload_throughput=10_000)
    try:
        files.press("Replace")
        files.shows("#uploads .sending")
        wait_until(lambda: not files.texts("#uploads p")[0].startswith("0"), WAIT_S, "the upload is under way")
        files.press("Cancel all")
        files.shows("#uploads", "Cancelled")
    finally:
        files.browser.delete_network_conditions()
    assert client.read_file(f"{home}/f")[1] == b"old"


def test_chosen_folder_is_uploaded_with_its_subdirectories(files, client, home, tmp_path):
    (tmp_path / "tree" / "sub").mkdir(parents=True)
    local_file(tmp_path / "tree" / "sub", "f", b"inner")
    files.find("#folder-chooser").send_keys(str(tmp_path / "tree"))
    files.shows("h2", "1 of 1")
    assert client.read_file(f"{home}/tree/sub/f")[1] == b"inner"


class Laptop:
    """A page that reaches a dashboard of its own through a relay."""

    def __init__(self, stack, browser, cluster, home, folder):
        self._stack, self._cluster, self._home = stack, cluster, home
        self.dashboard = stack.enter_context(running_dashboard(cluster))
        self.relay = stack.enter_context(CuttingRelay(urlsplit(self.dashboard.url).port))
        self.page = Page(browser, Dashboard(f"http://127.0.0.1:{self.relay.port}", "", None), folder)
        self.page.log_in(code=self._code())
        self.page.open(f"files?path={home}")

    def _code(self):
        return LoginLinks(self._cluster.access, LISTEN).create()

    def wait_for_cut(self):
        wait_until(lambda: self.relay.is_cut, WAIT_S, "the connection is cut")
        self.page.shows("#uploads", "Waiting for the connection")

    def kill_dashboard(self):
        """Kill its worker too, which would otherwise save what it has received before it exits."""
        pid = self.dashboard.process.pid
        children = [
            child for file in Path(f"/proc/{pid}/task").glob("*/children") for child in file.read_text().split()
        ]
        assert children
        for each in (pid, *map(int, children)):
            os.kill(each, signal.SIGKILL)

    def restart_dashboard(self):
        self.dashboard = self._stack.enter_context(running_dashboard(self._cluster))
        self.relay.target_port = urlsplit(self.dashboard.url).port
        self.relay.restore()
        self.page.shows("#login", "Your uploads continue")
        self.page.browser.get(f"{self.page.url}/#login={self._code()}")
        self.page.shows(".top")
        self.page.open(f"files?path={self._home}")

    def reload(self):
        self.relay.restore()
        self.page.browser.get("about:blank")
        self.page.open(f"files?path={self._home}")


@pytest.fixture
def laptop(browser, cluster, home, tmp_path):
    with ExitStack() as stack:
        yield Laptop(stack, browser, cluster, home, tmp_path)
        browser.get("about:blank")
        messages = browser.get_log("browser")
        browser.get_log("performance")
        assert not [entry["message"] for entry in messages if entry["source"] not in ("network", "intervention")]


def wait_until_saved(client, home, size):
    path = f"{home}/{upload_name('big')}/{partial_file_name('big')}"
    wait_until(lambda: client.stat(path).size >= size, WAIT_S, "the last bytes are saved")


@pytest.mark.guarantee("An interrupted transfer resumes")
def test_upload_sends_only_the_rest_after_a_cut(laptop, client, home, tmp_path):
    laptop.relay.cuts = [laptop.relay.sent + 14 * MIB]
    choose(laptop.page, local_file(tmp_path, "big", DATA))
    laptop.wait_for_cut()
    wait_until_saved(client, home, 13 * MIB)
    assert not client.exists(f"{home}/big")
    before = laptop.relay.sent
    laptop.relay.restore()
    laptop.page.shows("h2", "1 of 1")
    assert laptop.relay.sent - before < 7 * MIB
    assert (names(client, home), client.read_file(f"{home}/big")[1]) == (["big"], DATA)


@pytest.mark.full
def test_upload_of_200_mib_survives_two_cuts_and_a_killed_dashboard(laptop, client, home, tmp_path):
    relay, content = laptop.relay, b"".join(DATA[shift:] + DATA[:shift] for shift in range(10))
    relay.cuts = [47 * MIB, 101 * MIB, 161 * MIB]
    choose(laptop.page, local_file(tmp_path, "big", content))
    laptop.wait_for_cut()
    relay.before_cut = laptop.kill_dashboard
    relay.restore()
    laptop.wait_for_cut()
    relay.before_cut = lambda: None
    laptop.restart_dashboard()
    laptop.wait_for_cut()
    relay.restore()
    laptop.page.shows("h2", "1 of 1")
    print("sent", relay.sent / len(content))  # noqa: T201 - shown by -rP
    assert len(content) < relay.sent <= 1.15 * len(content)
    assert client.read_file(f"{home}/big")[1] == content
    client.delete(f"{home}/big", skip_trash=True)


@pytest.mark.full
def test_request_that_the_browser_repeats_by_itself_costs_one_piece(laptop, client, home, tmp_path):
    laptop.relay.stays_cut = False
    laptop.relay.cuts = [laptop.relay.sent + 14 * MIB]
    choose(laptop.page, local_file(tmp_path, "big", DATA))
    laptop.page.shows("h2", "1 of 1")
    assert laptop.relay.sent < len(DATA) + 7 * MIB
    assert (names(client, home), client.read_file(f"{home}/big")[1]) == (["big"], DATA)


@pytest.mark.full
@pytest.mark.parametrize("is_changed", [False, True])
def test_file_that_is_chosen_again_continues_unless_it_has_changed(laptop, client, home, tmp_path, is_changed):
    source = local_file(tmp_path, "big", DATA)
    laptop.relay.cuts = [laptop.relay.sent + 14 * MIB]
    choose(laptop.page, source)
    laptop.wait_for_cut()
    wait_until_saved(client, home, 13 * MIB)
    laptop.page.browser.get("about:blank")
    if is_changed:
        status = source.stat()
        source.write_bytes(b"changed" + DATA[7:])
        os.utime(source, ns=(status.st_atime_ns, status.st_mtime_ns))
    laptop.reload()
    laptop.page.shows("#files", "Unfinished upload")
    before = laptop.relay.sent
    choose(laptop.page, source)
    laptop.page.shows("h2", "1 of 1")
    assert (laptop.relay.sent - before > len(DATA)) == is_changed
    assert (names(client, home), client.read_file(f"{home}/big")[1]) == (["big"], source.read_bytes())


@pytest.mark.full
def test_upload_whose_reply_is_lost_says_that_it_may_be_stored(laptop, client, home, tmp_path):
    laptop.relay.cut_reply = b'"name":"unanswered"'
    choose(laptop.page, local_file(tmp_path, "unanswered", b"x"))
    laptop.wait_for_cut()
    assert client.exists(f"{home}/unanswered")
    laptop.relay.restore()
    laptop.page.shows("#uploads .exists", "this upload may have stored it")


@pytest.mark.full
def test_cancelled_upload_leaves_nothing(laptop, client, home, tmp_path):
    laptop.relay.cuts = [laptop.relay.sent + 14 * MIB]
    choose(laptop.page, local_file(tmp_path, "big", DATA))
    laptop.wait_for_cut()
    wait_until_saved(client, home, 13 * MIB)
    laptop.page.press("Cancel")
    laptop.page.shows("#uploads", "Cancelled")
    laptop.relay.restore()
    wait_until(lambda: not names(client, home), WAIT_S, "the saved data is removed")
