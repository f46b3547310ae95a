"""The table of mirrors in `dfs status` and `dfs snapshot mirrors`."""

from collections.abc import Iterable, Iterator

from dfs.cli.output import display, keyed_table
from dfs.documents import mirror_age_s, mirror_state
from dfs.net.messages import MirrorStatus
from dfs.rules.formatting import duration_text


def mirror_table(mirrors: Iterable[MirrorStatus], now_ms: int) -> Iterator[str]:
    header = "MIRROR", "STATE", "AGE", "MAX AGE", "SAVED", "SNAPSHOT", "SOURCE"
    return keyed_table([header, *(_row(mirror, now_ms) for mirror in mirrors)], right=(2, 3, 4))


def _row(mirror: MirrorStatus, now_ms: int) -> tuple[str, ...]:
    state = mirror_state(mirror, now_ms)
    return (
        display(mirror.directory),
        f"{state}, incomplete" if mirror.is_incomplete and state != "incomplete" else state,
        "-" if mirror.is_promoted else duration_text(mirror_age_s(mirror, now_ms)),
        "-" if mirror.is_promoted else duration_text(mirror.max_age_s),
        str(mirror.saved_count + mirror.kept_count),
        display(mirror.snapshot) or "-",
        display(mirror.source),
    )
