"""Fills the layers of an open file with the changes that the previous daemon has left in the handover state."""

import time

from dfs.mount.buffers.append_buffer import ANY_THREAD
from dfs.mount.buffers.layers import Layers
from dfs.mount.handover.file_journal import RecoveredFile
from dfs.mount.handover.formats import APPENDED


def restore_layers(layers: Layers, found: RecoveredFile) -> None:
    assert layers.lock.locked()
    saved = found.state
    layers.base = saved.status
    layers.queued_attributes = saved.new
    layers.frozen = found.frozen
    layers.dirty = found.dirty

    appended = layers.appended
    appended.data = bytearray(found.appended)
    appended.record = saved.record
    appended.sending_size = found.sending_size
    last_change = found.records[-1]
    if found.appended and last_change.kind == APPENDED:  # it may be a part of a larger write, whose rest will follow
        appended.expect_rest(len(last_change.body), ANY_THREAD)

    layers.mtime_ns = saved.mtime_us * 1000 + saved.mtime_rest_ns
    if layers.has_writes and not layers.mtime_ns:  # the time of a write is not always recorded
        layers.mtime_ns = time.time_ns()
    layers.dirty_since_s = time.monotonic() if layers.is_dirty else 0.0
    layers.account()
