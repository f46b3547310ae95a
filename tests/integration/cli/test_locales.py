"""Names keep their bytes under any locale, in the CLI and in the library."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.testing.cluster import ClusterUnderTest

pytestmark = [pytest.mark.full, pytest.mark.timeout(240)]
NAME = "é日本€.txt"
Environment = dict[str, str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("locales")
    with ClusterUnderTest(directory, masters=1, chunk_servers=1, settings={"replication": "1"}) as running:
        yield running


def compiled_locale(directory: Path, charset: str) -> Environment:
    """Return the environment variables that select a locale with this character set."""
    if charset == "ASCII":
        return {"LC_ALL": "C", "PYTHONUTF8": "0"}
    if (localedef := shutil.which("localedef")) is not None:
        source = "ja_JP" if charset == "EUC-JP" else "en_US"
        subprocess.run([localedef, "-i", source, "-f", charset, directory / "test"], capture_output=True, check=False)
    if not (directory / "test" / "LC_CTYPE").exists():
        pytest.skip("needs localedef and the locale sources")
    return {"LOCPATH": str(directory), "LC_ALL": "test", "PYTHONUTF8": "0"}


@pytest.fixture(scope="module", params=["ASCII", "ISO-8859-1", "EUC-JP"])
def locale(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    return compiled_locale(tmp_path_factory.mktemp("locale"), request.param)


def python(environment: Environment, *arguments: str | Path) -> str:
    done = subprocess.run([sys.executable, *arguments], env=os.environ | environment, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def test_cli_keeps_the_bytes_of_names(
    cluster: ClusterUnderTest, locale: Environment, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def dfs(*arguments: str | Path) -> str:
        return python(locale, "-m", "dfs", "--config", cluster.config_path, *arguments)

    monkeypatch.chdir(tmp_path)
    root = f"/{tmp_path.name}é"
    Path("in").mkdir()
    Path("in", NAME).write_text("content")
    dfs("put", "-r", "in", root)
    with cluster.client() as client:
        assert [entry.path for entry in client.list(root)] == [NAME]
        client.symlink(NAME, f"{root}/link")
    dfs("cd", root)
    assert dfs("cat", NAME) == "content"
    assert dfs("ls") == f"link\n{NAME}\n"
    dfs("get", "-r", root, "out")
    assert Path("out", NAME).read_text() == "content"
    assert Path("out/link").readlink() == Path(NAME)


def test_library_keeps_the_bytes_of_link_targets_and_configured_paths(
    cluster: ClusterUnderTest, locale: Environment, tmp_path: Path
) -> None:
    shutil.copy(cluster.config.secret_file, tmp_path / NAME)
    lines = cluster.config_path.read_text().splitlines()
    lines = [f"secret_file = {NAME}" if line.startswith("secret_file") else line for line in lines]
    (tmp_path / "cluster.ini").write_text("\n".join(lines), encoding="utf-8")
    link = f"/{tmp_path.name}"
    program = f"""
import sys
from dfs.client import DfsClient
with DfsClient.connect(sys.argv[1]) as client:
    client.symlink({NAME!a}, {link!a})
    assert client.readlink({link!a}) == {NAME!a}
"""
    python(locale, "-c", program, tmp_path / "cluster.ini")
    with cluster.client() as client:
        assert client.lstat(link).link == NAME.encode()


@pytest.mark.parametrize("options", [(), ("-X", "utf8")])
def test_data_directory_created_in_the_locale_encoding_stays_in_use(tmp_path: Path, options: tuple[str, ...]) -> None:
    latin1 = compiled_locale(tmp_path, "ISO-8859-1")
    (tmp_path / os.fsdecode(b"caf\xe9")).mkdir()
    program = """
import os, pathlib, sys
from dfs.paths import configured_path
for text in "caf\\xe9", "new\\xe9":
    print(os.fsencode(configured_path(text, pathlib.Path(sys.argv[1])).name).hex())
"""
    found = python(latin1, *options, "-c", program, tmp_path).split()
    assert list(map(bytes.fromhex, found)) == [b"caf\xe9", "newé".encode()]
