"""Posts the reports of changes that were not applied (dfs.mount.unsent) as Kubernetes events of the volume's claim.

The file `posted-ID` in the volume's home directory has how many bytes of a report are posted. ID is a hash of its path
and its first line, so a report that is removed and written again is posted from its start.
"""

import hashlib
import re
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from dfs.csi.kubernetes_api import KubernetesApi
from dfs.csi.state import NodeState
from dfs.errors import AlreadyExists, DfsError, NotFound
from dfs.mount.handover.saved import REPORT
from dfs.runtime.log import get_logger
from dfs.system import presence
from dfs.system.files import Sync, publish_file

SCAN_EVERY_S: Final = 10.0
ENTRIES_SHOWN: Final = 3
_FIELD: Final = re.compile(r' (\w+)=("(?:[^"\\]|\\.)*"|\S+)')  # of a log line

log = get_logger(__name__)


def describe(lines: list[str], node_name: str, report: Path) -> str:
    """Return the message of the event for some lines of a report."""
    entries = []
    for fields in (dict(_FIELD.findall(line)) for line in lines):
        path, saved_as = fields.get("path", "a file"), fields.get("saved_as")
        if "local_file" in fields:
            entries.append(f"{path} is on the node in {fields['local_file']}")
        elif saved_as is None:
            entries.append(f"{path}: {fields.get('reason', 'see the report')}")
        elif saved_as != '""':  # otherwise its copy has a line of its own
            entries.append(f"{path} is in the trash; run `dfs undelete {saved_as}`")
    if len(entries) > ENTRIES_SHOWN:
        entries[ENTRIES_SHOWN:] = [f"These are the first {ENTRIES_SHOWN} of {len(entries)} changes"]
    summary = f"Changes that a pod left on the node {node_name} were not applied to the volume"
    return ". ".join([summary, *entries, f"The node lists them in {report}"])


class Events:
    """One thread uses it. It does not access any mount."""

    def __init__(self, state: NodeState, api: KubernetesApi, driver_name: str, node_name: str) -> None:
        self._state, self._api, self._driver_name, self._node_name = state, api, driver_name, node_name

    def run_once(self) -> None:
        """Post one event for each report that has grown. The next call repeats what has failed."""
        for name in self._state.names():
            for report in (file for file in self._state.files(name) if file.name == REPORT):
                try:
                    with suppress(FileNotFoundError):  # the report was removed
                        self._post_new_part(name, report)
                except (DfsError, OSError) as error:
                    log.warning("csi_event_not_posted", report=report, reason=str(error), action="retrying")

    def _post_new_part(self, name: str, report: Path) -> None:
        if not (volume := self._state.persistent_volume(name)):
            return
        with report.open("rb") as file:
            report_id = hashlib.sha256(bytes(report) + file.readline()).hexdigest()[:16]
            posted = self._state.home(name) / f"posted-{report_id}"
            start = file.seek(int(posted.read_bytes()) if presence.exists(posted) else 0)
            lines = [line for line in file if line.endswith(b"\n")]  # a mount may be writing the last one
        if not lines:
            return
        end = start + sum(map(len, lines))
        message = describe([line.decode(errors="replace") for line in lines], self._node_name, report)
        with suppress(NotFound, AlreadyExists):  # the volume is deleted, or an unanswered attempt has succeeded
            self._post(volume, f"{self._driver_name}.{report_id}-{start}-{end}", message)
        publish_file(posted, b"%d" % end, Sync.FULL)

    def _post(self, volume: str, event_name: str, message: str) -> None:
        if (claim := self._api.request("GET", f"persistentvolumes/{volume}")["spec"].get("claimRef")) is None:
            return
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        event = {
            "metadata": {"name": event_name},
            "involvedObject": claim | {"apiVersion": "v1", "kind": "PersistentVolumeClaim"},
            "source": {"component": self._driver_name, "host": self._node_name},
            "type": "Warning",
            "reason": "ChangesNotApplied",
            "message": message,
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        self._api.request("POST", f"namespaces/{claim['namespace']}/events", event)


def start(state: NodeState, driver_name: str, node_name: str) -> None:
    """Post events from a thread that ends with the process. Do nothing outside Kubernetes."""
    if (api := KubernetesApi.of_pod()) is not None:
        events = Events(state, api, driver_name, node_name)
        threading.Thread(target=_run, args=(events,), name="dfs events", daemon=True).start()


def _run(events: Events) -> None:
    while True:
        try:
            events.run_once()
        except Exception:
            log.exception("csi_events_failed")
        time.sleep(SCAN_EVERY_S)
