"""`PathTable` agrees with a scan of its keys."""

from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.master.state.path_table import PathTable
from dfs.paths import is_below

NAMES = st.sampled_from(["a", "a.", "a0", "é"])  # on both sides of the slash
PATHS = st.lists(NAMES, max_size=3).map(lambda names: "/" + "/".join(names))


@settings(max_examples=50)
@given(added=st.lists(PATHS, max_size=30), removed=st.lists(PATHS), asked=st.lists(PATHS, min_size=1))
def test_lookups_agree_with_a_scan(added, removed, asked):
    table = PathTable()
    for path in added:
        table[path] = None
    for path in removed:
        table.pop(path, None)
    for path in ["/", *asked, *added]:
        below = sorted(known for known in table if is_below(known, path))
        assert table.paths_below(path) == below
        assert table.paths_below(path, 2)[:2] == below[:2]
        assert table.paths_above(path) == sorted(known for known in table if is_below(path, known))
