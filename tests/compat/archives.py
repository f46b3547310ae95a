"""The archived clusters of earlier releases, oldest format first."""

import json
import tarfile
from pathlib import Path
from typing import Any

from tests.compat.clusters import adopt_as_original, give_free_ports
from tests.compat.commands import ROOT

ARCHIVES = sorted((ROOT / "tests" / "data" / "compat").glob("stored-*.tar.xz"))


def unpack(archive: Path, state: str, place: Path) -> tuple[Path, dict[str, Any]]:
    """Unpack one cluster of an archive; return its cluster.ini and its expected contents."""
    with tarfile.open(archive) as tar:
        members = (one for one in tar if one.name.startswith(f"./{state}") or one.name == "./expected.json")
        tar.extraction_filter = lambda member, _: member  # trusted archive; the secret must keep its mode
        tar.extractall(place, members)
    give_free_ports(place / state / "cluster.ini")
    adopt_as_original(place / state / "data")
    return place / state / "cluster.ini", json.loads((place / "expected.json").read_text())[state]
