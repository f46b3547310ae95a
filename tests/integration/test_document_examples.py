"""The Python examples in the library reference and the Python guide run unmodified."""

import re
from pathlib import Path

import pytest

from dfs.fsspec.clients import close_clients
from dfs.testing.cluster import ClusterUnderTest

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[2]
BEFORE_REFERENCE = "<!-- reference: generated -->"


def examples(document: str) -> list[str]:
    text = (ROOT / document).read_text("utf-8").partition(BEFORE_REFERENCE)[0]
    return re.findall(r"^```python\n(.+?)^```$", text, re.MULTILINE | re.DOTALL)


def test_every_example_runs_twice_unmodified(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    found = {document: examples(document) for document in ("docs/reference/library.md", "docs/guide/python.md")}
    assert len(found["docs/reference/library.md"]) >= 5
    assert len(found["docs/guide/python.md"]) >= 7
    with ClusterUnderTest(tmp_path) as cluster:
        monkeypatch.chdir(cluster.folder)
        Path("photo.jpg").write_bytes(bytes(range(256)) * 100)  # the file that the examples assume
        for document, codes in found.items():
            for code in codes * 2:
                exec(compile(code, document, "exec"), {"__name__": "__main__"})
        close_clients()
