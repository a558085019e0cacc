"""A link with latency, forwarded in user space because not every kernel has netem."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator

from tests.support.netns import Switch

_TUNSETIFF, _TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
_POLL_S = 0.005


class SlowLink:
    """Connects two switches. `delay_s` is the time that a frame takes, and may be changed."""

    def __init__(self) -> None:
        self.delay_s = 0.0

    @contextlib.contextmanager
    def connect(self, one: Switch, other: Switch) -> Iterator[None]:
        """Forward frames until the context exits."""
        taps, stop = (_open_tap(one), _open_tap(other)), threading.Event()
        thread = threading.Thread(target=self._forward, args=(taps, stop))
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
            for tap in taps:
                os.close(tap)

    def _forward(self, taps: tuple[int, int], stop: threading.Event) -> None:
        frames: deque[tuple[float, int, bytes]] = deque()
        while not stop.is_set():
            for tap in select.select(taps, (), (), _POLL_S)[0]:
                due = time.monotonic() + self.delay_s
                frames.append((due, taps[tap == taps[0]], os.read(tap, 1 << 16)))
            while frames and frames[0][0] <= time.monotonic():
                os.write(*frames.popleft()[1:])


def _open_tap(switch: Switch) -> int:
    def create() -> int:
        tap = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", b"slow", _TAP_WITHOUT_HEADER))
        return tap

    tap = switch.call(create)
    switch.configure("ip link set slow master br0 up")
    return tap
