"""Videos play in the browser's own player."""

import pytest
from selenium.webdriver import Keys

from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.frontends.previewed_files import BLUE, CODECS, RED, VIDEO_S, video, wait_for_area

pytestmark = pytest.mark.full
UNSUPPORTED_CODEC = ("-c:v", "mpeg2video", "-r", "25")
SILENT_TRACK = ("-f", "lavfi", "-t", "1", "-i", "anullsrc", "-map", "0:a")


def preview(client, home, page, name, content):
    client.put_many({f"{home}/{name}": content, f"{home}/notes": b"text"})
    page.browser.refresh()
    page.press(name)


@pytest.mark.parametrize("suffix", CODECS)
def test_video_plays_seeks_and_stops_with_its_preview(client, home, page, suffix, tmp_path):
    name = f"clip.{suffix}"
    preview(client, home, page, name, video(tmp_path / name, *CODECS[suffix]))
    wait_for_area(page.browser, RED)
    player = page.find("video")
    assert player.get_property("duration") == pytest.approx(VIDEO_S, abs=1)
    page.browser.execute_script("window.player = arguments[0]; player.currentTime = 45", player)
    wait_for_area(page.browser, BLUE)
    player.send_keys(Keys.ARROW_RIGHT)  # seeks, and does not step to the next file
    wait_until(lambda: player.get_property("currentTime") > 45, WAIT_S, "the key seeks")
    page.browser.execute_script("player.currentTime = 29.5; return player.play()")
    wait_until(lambda: player.get_property("currentTime") > 30, WAIT_S, "the video plays")
    page.press("Next file")
    page.shows("pre", "text")
    assert page.browser.execute_script("return player.networkState === player.NETWORK_EMPTY")


def test_player_requests_ranges_of_a_large_video(client, home, page, proxy, tmp_path):
    def range_starts():
        served = [request for request in proxy.requests() if "long.mp4" in request.target and request.status == 206]
        return [int(request.range.removeprefix("bytes=").partition("-")[0]) for request in served]

    content = video(tmp_path / "long.mp4", *CODECS["mp4"])  # its index is at the end
    preview(client, home, page, "long.mp4", content)
    wait_for_area(page.browser, RED)
    wait_until(lambda: max(range_starts(), default=0) > len(content) // 2, WAIT_S, "the end is requested as a range")


@pytest.mark.parametrize(
    ("options", "message"),
    [(UNSUPPORTED_CODEC, "cannot play the file"), ((*SILENT_TRACK, *UNSUPPORTED_CODEC), "can play only the sound")],
    ids=["silent", "with-sound"],
)
def test_unsupported_codec_gives_a_message(client, home, message, options, page, tmp_path):
    preview(client, home, page, "clip.mp4", video(tmp_path / "clip.mp4", *options))
    page.shows(".preview", message)
