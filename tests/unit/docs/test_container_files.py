"""Continuous integration does not build the image, so these tests find the changes that would break it."""

import json
import re
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

import yaml

from dfs.cli.serve import serve_command

ROOT = Path(__file__).parents[3]


def test_build_context_has_the_files_of_the_wheel():
    included = re.findall(r"^!(.*)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    included += [f"{pattern}/*" for pattern in included]
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project, wheel = settings["project"], settings["tool"]["hatch"]["build"]["targets"]["wheel"]
    link_targets = [str(path.resolve().relative_to(ROOT)) for path in ROOT.glob("dfs/**/*") if path.is_symlink()]
    assert link_targets
    needed = [project["readme"], *project["license-files"], *wheel["only-include"], *wheel["shared-data"]]
    needed += link_targets
    assert not [name for name in needed if not any(fnmatchcase(name, pattern) for pattern in included)]


def test_commands_of_the_image_and_the_compose_file_are_valid():
    default = json.loads(re.search(r"^CMD (.*)", (ROOT / "deploy/Containerfile").read_text(), re.MULTILINE)[1])
    service = yaml.safe_load((ROOT / "deploy/compose.yaml").read_text())["services"]["dfs"]
    for name, *arguments in (default, service["command"]):
        assert name == serve_command.name
        options = serve_command.make_context(name, arguments).params
        ports = [options[option].rpartition(":")[2] for option in ("s3_listen", "web_listen")]
        assert ports == [published.rpartition(":")[2] for published in service["ports"]]
