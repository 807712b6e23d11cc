"""A long link for real TCP: `python benchmarks/harness/packet_delay.py ROUND_TRIP_MS`.

A proxy that ends TCP, like `distance.py`, hides slow start, which dominates large transfers between regions.
This program delays IP packets instead, and must run in a new network namespace. It is a mirror: a connection
to `FAR` arrives at the same port of `NEAR`. It prints a line once it is ready.

Invariants:
  1. Packets keep their order, and their delays overlap. None is dropped, and there is no bandwidth limit.
"""

import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from pathlib import Path
from typing import Final, NoReturn

NEAR: Final = "127.77.0.1"
FAR: Final = "127.77.0.2"
_DEVICE: Final = "far"
_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001  # bare IP packets
_PACKET_BYTES_MAX: Final = 1500


def _open_device() -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _IFF_TUN_NO_PI))
    Path(f"/proc/sys/net/ipv4/conf/{_DEVICE}/route_localnet").write_text("1")
    commands = (
        "link set lo up",
        f"link set {_DEVICE} up txqueuelen 20000",
        f"route add table local {FAR}/32 dev {_DEVICE} src {NEAR} congctl cubic",
    )
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
    return descriptor


def _mirror(descriptor: int, delay_s: float) -> NoReturn:
    under_way: deque[tuple[float, bytes]] = deque()
    while True:
        select.select(
            [descriptor], (), (), max(0.0, under_way[0][0] - time.monotonic()) if under_way else None
        )
        with contextlib.suppress(BlockingIOError):
            while True:
                packet = os.read(descriptor, _PACKET_BYTES_MAX)
                if packet[0] >> 4 == 4:  # IPv4. Swapping its addresses changes no checksum
                    swapped = packet[:12] + packet[16:20] + packet[12:16] + packet[20:]
                    under_way.append((time.monotonic() + delay_s, swapped))
        while under_way and under_way[0][0] <= time.monotonic():
            os.write(descriptor, under_way.popleft()[1])


def main() -> None:
    descriptor = _open_device()
    with contextlib.suppress(PermissionError):  # a real link never waits for a CPU
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    print("ready", flush=True)
    _mirror(descriptor, float(sys.argv[1]) / 2000)


if __name__ == "__main__":
    main()
