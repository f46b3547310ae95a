"""The dashboard's JSON documents, built by the same code as the output of `--json`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from dfs.cli import output
from dfs.cli.cluster.status import Health
from dfs.cli.files.quota import quota_json
from dfs.cli.files.trash import trash_entry_json
from dfs.cli.files.usage import df_json
from dfs.client import DfsClient
from dfs.config import load_config
from dfs.errors import ConfigError, DfsError
from dfs.local.backup_findings import diagnose_backup
from dfs.local.cluster_findings import diagnose_cluster, diagnose_masters
from dfs.local.findings import Finding, Level
from dfs.local.state_findings import diagnose_empty_masters, diagnose_state
from dfs.web.documents import ClusterSample, Json


class CliDocuments:
    """A `dfs.web.documents.Documents`. `config_path` is the cluster.ini, if there is one."""

    file = staticmethod(output.file_json)
    trash_entry = staticmethod(trash_entry_json)
    quota = staticmethod(quota_json)

    def __init__(self, config_path: Path | None) -> None:
        self._path = config_path
        self._config = None if config_path is None else load_config(config_path)

    def cluster(self, client: DfsClient) -> ClusterSample:
        if self._path is not None:
            with contextlib.suppress(ConfigError):  # keep the last valid version while the file is being edited
                self._config = load_config(self._path)
        health = Health.ask(client, self._config)
        findings = [finding for finding in _findings(client, health) if finding.level is not Level.OK]
        findings.sort(key=lambda finding: finding.level is not Level.FAIL)
        document: Json = {
            "status": health.as_json(),
            "df": None if health.cluster is None else df_json(health.cluster),
            "findings": [finding.as_json() for finding in findings],
        }
        return ClusterSample(document, health.cluster, max((master.term for master in health.masters), default=0))


def _findings(client: DfsClient, health: Health) -> Iterator[Finding]:
    """Run the checks of `dfs doctor` that need only the masters' replies."""
    errors = {master.name: master.error for master in health.unresponsive}
    yield from diagnose_masters(health.masters, errors, {}, health.log_reasons)
    if health.cluster is None:
        yield from diagnose_empty_masters(health.masters, health.config)
        return
    with contextlib.suppress(DfsError):  # the leader has just failed, which the next sample shows
        yield from diagnose_cluster(health.cluster, client.inspection.report(), health.config, health.log_reasons)
    yield from diagnose_backup(health.cluster.backup)
    yield from diagnose_state(health.masters, health.asked_ms, health.cluster, health.config)
