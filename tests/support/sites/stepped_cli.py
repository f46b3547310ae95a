"""Run the `dfs` command one request at a time: `stepped_cli.py FD ARGUMENT...`.

Before each request, and after sending a mutation but before reading its reply, the command writes a line to the socket
FD and waits for a byte. Meanwhile, no other thread starts a request.
"""

import os
import sys
import threading
from typing import Any

from dfs.cli.main import main
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel
from dfs.runtime.clock import Deadline

BATCH_CHANGES_MAX = 16  # so that a small pull has several batches


def report_steps(fd: int) -> None:
    lock, send, ask = threading.Lock(), Channel.send, Channel.ask

    def step(phase: str, channel: Channel, message: m.Message) -> None:
        with lock:
            os.write(fd, f"{phase} {type(message).__name__} {channel.address!r}\n".encode())
            os.read(fd, 1)

    def stepped_send(channel: Channel, message: m.Message, deadline: Deadline, **options: Any) -> None:
        step("before", channel, message)
        send(channel, message, deadline, **options)
        if isinstance(message, m.Mutation):
            step("during", channel, message)

    def stepped_ask(channel: Channel, message: m.Message, kind: Any, deadline: Deadline, **options: Any) -> Any:
        if isinstance(message, m.Mutation):
            stepped_send(channel, message, deadline, request_id=options.get("request_id", 0))
            return None  # as for a slow reply, which the caller then reads with `receive`
        step("before", channel, message)
        return ask(channel, message, kind, deadline, **options)

    Channel.send, Channel.ask = stepped_send, stepped_ask


if __name__ == "__main__":
    m.PULLED_CHANGES_MAX = BATCH_CHANGES_MAX
    report_steps(int(sys.argv.pop(1)))
    main()
