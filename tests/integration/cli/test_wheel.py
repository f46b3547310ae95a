"""A wheel contains the help topics and the former module paths. An editable install has no copy that could go stale."""

import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]


def python(*arguments: str, cwd: Path) -> str:
    return subprocess.check_output([sys.executable, *arguments], cwd=cwd, text=True)


def build(kind: str, source: Path, output: Path) -> Path:
    code = f"from hatchling import build; print(build.build_{kind}({str(output)!r}))"
    return output / python("-c", code, cwd=source).strip()


def test_wheel_built_from_the_sdist_shows_its_own_topics(tmp_path):
    source, site = tmp_path / "source", tmp_path / "site"
    source.mkdir()
    subprocess.run(["tar", "-xf", build("sdist", ROOT, tmp_path), "--strip-components=1"], cwd=source, check=True)
    with zipfile.ZipFile(build("wheel", source, tmp_path)) as wheel:
        wheel.extractall(site)
    shipped = {path.relative_to(site / "dfs") for path in site.glob("dfs/docs/**/*.*")}
    assert shipped == {path.relative_to(ROOT) for path in ROOT.glob("docs/**/*.md")}
    assert any(site.glob("*.data/data/share/man/man1/dfs.1"))
    with (site / "dfs/docs/admin/recovery.md").open("a") as page:
        page.write("\n[Installed](../reference/cli.md)\n")
    assert python("-m", "dfs", "help", "recovery", cwd=site).endswith("Installed (`dfs help reference/cli`)\n")


def test_editable_wheel_points_to_the_repository(tmp_path):
    with zipfile.ZipFile(build("editable", ROOT, tmp_path)) as wheel:
        names = wheel.namelist()
        assert [wheel.read(name).decode().strip() for name in names if name.endswith(".pth")] == [str(ROOT)]
    assert not [name for name in names if name.startswith("dfs/")]
