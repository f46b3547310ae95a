"""Scrape the daemons' metrics, and evaluate deploy/alert-rules.yml over the samples with promtool."""

import http.client
import json
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from tests.support.tiers import ROOT

RULES = ROOT / "deploy/alert-rules.yml"
INTERVAL_S = 5  # of scrapes and of evaluations

Samples = dict[str, str]  # values by series


def scrape(address: str) -> Samples:
    """Return the samples of one target that the rules use, with the labels and the series `up` that Prometheus adds."""
    target = f'job="dfs",instance="{address}"'
    try:
        with closing(http.client.HTTPConnection(address, timeout=INTERVAL_S - 1)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
    except OSError, http.client.HTTPException:
        text = ""
    used = set(re.findall(r"\w+", RULES.read_text()))
    found = re.findall(r"^(\w+)(?:\{(.*)\})? (\S+)$", f"{text}\nup {int(bool(text))}", re.MULTILINE)
    return {f"{name}{{{target},{labels}}}": value for name, labels, value in found if name in used}


def evaluate(history: Sequence[Samples], directory: Path) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the index in `history` and the labels of each pending or firing alert, in the order of time.

    promtool only runs tests, so this expects no alerts and parses the failures.
    """
    test = {
        "interval": f"{INTERVAL_S}s",
        "input_series": [
            {"series": series, "values": " ".join(samples.get(series, "stale") for samples in history)}
            for series in set().union(*history)
        ],
        "promql_expr_test": [
            {"expr": f"ALERTS * {index}", "eval_time": f"{index * INTERVAL_S}s"} for index in range(len(history))
        ],
    }
    path = directory / "alerts.json"
    path.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{INTERVAL_S}s", "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    alerts = re.findall(r"\{(.*?)\} (\S+E\+\d+)", output)
    assert alerts or not done.returncode, output
    for labels, index in alerts:
        yield round(float(index)), dict(re.findall(r'(\w+)="(.*?)"', labels))
