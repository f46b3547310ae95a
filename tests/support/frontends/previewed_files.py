"""Generated PDFs and videos, and the colors that a browser shows for them."""

import io
import shutil
import subprocess

import pytest
from PIL import Image

from dfs.testing.cluster import WAIT_S, wait_until

RED, BLUE = (255, 0, 0), (0, 0, 255)
COLOR_TOLERANCE = 40  # per channel; video codecs do not keep exact colors
VIDEO_S = 60
CODECS = {
    "mp4": ("-c:v", "libx264", "-preset", "ultrafast", "-b:v", "3M", "-x264-params", "nal-hrd=cbr", "-bufsize", "3M"),
    "webm": ("-c:v", "libvpx", "-deadline", "realtime"),
}
BLUE_PAGE = "0 0 1 rg 0 0 600 400 re f"
# It names a font of the Adobe-Japan1 collection without embedding it.
JAPANESE_FONT = """<</Type/Font /Subtype/Type0 /BaseFont/HeiseiKakuGo-W5 /Encoding/UniJIS-UCS2-H /DescendantFonts [
    <</Type/Font /Subtype/CIDFontType0 /BaseFont/HeiseiKakuGo-W5
      /CIDSystemInfo <</Registry(Adobe) /Ordering(Japan1) /Supplement 2>>
      /FontDescriptor <</Type/FontDescriptor /FontName/HeiseiKakuGo-W5 /Flags 4 /FontBBox [-92 -250 1010 922]
        /ItalicAngle 0 /Ascent 752 /Descent -221 /CapHeight 737 /StemV 114>> >>]>>"""


def pdf_string(text):
    return f"<{text.encode().hex()}>"


def pdf(content=BLUE_PAGE, *, on_open="", button="", link=""):
    """Return a PDF of one page. The keyword arguments are actions; a form's button or a link covers the whole page."""
    catalog = f"/OpenAction {on_open}" if on_open else ""
    annotation = f"/Subtype/Link /A {link}" if link else "/Subtype/Link"
    if button:
        catalog += " /AcroForm <</Fields [6 0 R]>>"
        annotation = f"/Subtype/Widget /FT/Btn /Ff 65536 /T(button) /F 4 /A {button}"
    resources = "/Resources <</Font <</Japanese 5 0 R>> >>"
    objects = [
        f"<</Type/Catalog /Pages 2 0 R {catalog}>>",
        "<</Type/Pages /Kids [3 0 R] /Count 1>>",
        f"<</Type/Page /Parent 2 0 R /MediaBox [0 0 600 400] /Contents 4 0 R /Annots [6 0 R] {resources}>>",
        f"<</Length {len(content)}>>\nstream\n{content}\nendstream",
        JAPANESE_FONT,
        f"<</Type/Annot /Rect [0 0 600 400] /Border [0 0 0] {annotation}>>",
    ]
    text = "%PDF-1.7\n"
    table = "0000000000 65535 f \n"
    for number, body in enumerate(objects, 1):
        table += f"{len(text):010} 00000 n \n"
        text += f"{number} 0 obj\n{body}\nendobj\n"
    size = len(objects) + 1
    trailer = f"trailer <</Size {size} /Root 1 0 R>>\nstartxref\n{len(text)}\n%%EOF\n"
    return f"{text}xref\n0 {size}\n{table}{trailer}".encode()


def video(path, *options):
    """Return a video that is red in its first half and blue in its second. `options` are those of ffmpeg's output."""
    if not shutil.which("ffmpeg"):
        pytest.skip("needs ffmpeg on PATH; on Debian: apt install ffmpeg")
    halves = [f"color={color}:size=320x180:rate=5:duration={VIDEO_S // 2}[{color}]" for color in ("red", "blue")]
    graph = ";".join([*halves, "[red][blue]concat"])
    subprocess.run(["ffmpeg", "-nostdin", "-y", "-v", "error", "-filter_complex", graph, *options, path], check=True)
    return path.read_bytes()


def shape(browser, color):
    """Return the pixels of the window that have `color`, as a black-and-white image, or None if there are none."""
    screenshot = Image.open(io.BytesIO(browser.get_screenshot_as_png())).convert("RGB")
    mask = Image.new("L", screenshot.size, 255)
    for channel, wanted in zip(screenshot.split(), color, strict=True):
        differs = channel.point([255 * (abs(value - wanted) > COLOR_TOLERANCE) for value in range(256)])
        mask.paste(0, mask=differs)
    return mask.crop(box) if (box := mask.getbbox()) else None


def wait_for_area(browser, color):
    """Wait until an area of at least 100 by 100 pixels is filled with `color`."""

    def is_shown():
        found = shape(browser, color)
        return found is not None and found.histogram()[-1] >= 100 * 100

    wait_until(is_shown, WAIT_S, f"the preview shows the color {color}")
