"""Wakes one idle thread when a FUSE request arrives or a timer expires, but only while it is armed.

`dfs.mount.fuse.threads` arms the standby while no thread reads from the kernel, so that an idle one can take over.
Arming and disarming surround every handler, so they call libc without releasing the GIL (`ctypes.PyDLL`). A woken
thread therefore runs only once the handler blocks or has finished.
"""

import ctypes
import os
import select
import struct
import time
from typing import Final

DELAY_NS: Final = 500_000  # of the timer; several times the duration of a handler that does not block
_EPOLL_CTL_ADD: Final = 1
_EPOLL_CTL_DEL: Final = 2
_READABLE_ONCE: Final = struct.pack("=I12x", select.EPOLLIN | select.EPOLLONESHOT)  # struct epoll_event
_TIMER_STARTED: Final = struct.pack("@4l", 0, 0, 0, DELAY_NS)  # struct itimerspec: no interval, and the delay
_TIMER_STOPPED: Final = bytes(len(_TIMER_STARTED))

_libc: Final = ctypes.PyDLL(None, use_errno=True)


class Standby:
    """An epoll set with a timer, and with the FUSE device while that is armed.

    Any number of threads may `wait`. The caller serializes the other methods.
    """

    def __init__(self, device: int) -> None:
        self._device = device
        self._is_device_armed = False
        self._epoll = select.epoll()
        self._timer = os.timerfd_create(time.CLOCK_MONOTONIC)
        self._epoll.register(self._timer, select.EPOLLIN | select.EPOLLET)

    def wait(self) -> None:
        """Block until this thread is woken. Linux wakes the thread that has waited for the shortest time."""
        self._epoll.poll(timeout=None, maxevents=1)

    def arm_device(self) -> None:
        """Wake a thread as soon as a request can be read."""
        if _libc.epoll_ctl(self._epoll.fileno(), _EPOLL_CTL_ADD, self._device, _READABLE_ONCE) == 0:
            self._is_device_armed = True
        else:  # for example, fs.epoll.max_user_watches is reached
            self.arm_timer()

    def arm_timer(self) -> None:
        """Wake a thread after `DELAY_NS`."""
        _libc.timerfd_settime(self._timer, 0, _TIMER_STARTED, None)

    def disarm(self) -> None:
        """Cancel the wake-up, unless it has happened."""
        if self._is_device_armed:
            self._is_device_armed = False
            # Remove the device instead of clearing its event mask: FUSE wakes pollers regardless of their mask.
            _libc.epoll_ctl(self._epoll.fileno(), _EPOLL_CTL_DEL, self._device, None)
        else:
            _libc.timerfd_settime(self._timer, 0, _TIMER_STOPPED, None)

    def close(self) -> None:
        """Close the descriptors. No thread may be waiting."""
        self._epoll.close()
        os.close(self._timer)
