"""What a chunk server has measured of the links to other servers since its last heartbeat.

The leader compares the measurements of all servers (dfs.master.servers.links).
"""

import threading
import time
from typing import Final

from dfs.net.messages import LINK_SAMPLES_MAX
from dfs.net.parts import LinkSample
from dfs.system.network_counters import Sent, interface_totals

# The kernel counts time in ticks of up to 10 ms, so a sample must last several. It must also outlast TCP's slow start.
SAMPLE_S: Final = 0.05
SAMPLE_ROUND_TRIPS: Final = 20
SAMPLE_SIZE: Final = 32 * 1024 * 1024  # bytes that are a sample however fast they were sent
TRAFFIC_PERIOD_MIN_S: Final = 0.5


def is_sample(sent: Sent) -> bool:
    """Return whether enough was sent to tell the speed of a link."""
    return sent.size >= SAMPLE_SIZE or sent.network_s >= max(SAMPLE_S, SAMPLE_ROUND_TRIPS * sent.round_trip_s)


def speed_of(sent: Sent) -> int:
    """Return the bytes per second of a sample. Faster links than a sample can tell apart all get the same speed."""
    return max(1, round(sent.size / max(sent.network_s, SAMPLE_S * sent.size / SAMPLE_SIZE)))


class LinkMeter:
    """Collects the samples for the next heartbeat. Thread-safe."""

    def __init__(self) -> None:
        self.interface = ""  # that the last check has used
        self._lock = threading.Lock()
        self._sent: dict[str, Sent] = {}  # by address: transfers that are not in a sample yet
        self._samples: list[LinkSample] = []
        self._totals: dict[tuple[str, str], int] = {}
        self._totals_s, self._traffic = 0.0, 0

    def record_transfer(self, address: str, sent: Sent) -> None:
        """Record the forwarding of a chunk."""
        with self._lock:
            self._sent[address] = self._sent.get(address, Sent()).plus(sent)

    def record(self, sample: LinkSample) -> None:
        with self._lock:
            if len(self._samples) < LINK_SAMPLES_MAX and (sample.is_check or sample not in self._samples):
                self._samples.append(sample)

    def take(self) -> tuple[LinkSample, ...]:
        """Return the new samples, and forget them."""
        with self._lock:
            samples, self._samples = self._samples, []
            for address, sent in list(self._sent.items()):
                if is_sample(sent) and len(samples) < LINK_SAMPLES_MAX:
                    del self._sent[address]
                    samples.append(LinkSample(address, speed_of(sent), sent.segment_count, sent.resent_count))
        return tuple(samples)

    def traffic(self) -> int:
        """Return the bytes per second that `interface` has recently moved for any program, in its busier direction."""
        now_s = time.monotonic()
        if now_s - self._totals_s >= TRAFFIC_PERIOD_MIN_S:
            totals = interface_totals()
            keys = totals.keys() & self._totals.keys() & {(self.interface, "in"), (self.interface, "out")}
            moved = max([0, *(totals[key] - self._totals[key] for key in keys)])
            self._totals, self._totals_s, self._traffic = totals, now_s, round(moved / (now_s - self._totals_s))
        return self._traffic
