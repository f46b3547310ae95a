import pytest

from tests.support.in_process.site import new_site


@pytest.fixture
def a(tmp_path):
    with new_site(tmp_path / "a", chunk_servers=3) as site:
        yield site


@pytest.fixture
def b(tmp_path):
    with new_site(tmp_path / "b", chunk_servers=3) as site:
        yield site
