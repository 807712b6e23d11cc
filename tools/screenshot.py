"""`make screenshot`: captures `raftcoord ui` for the manual: after a failover, and during a deadlock.

Workers share queues and locks while a real browser shows the UI. Each PNG embeds a digest of the UI's files,
so that `make lint` can detect an outdated screenshot.
"""

import argparse
import base64
import contextlib
import hashlib
import random
import struct
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftcoord import Client, LocalCluster, Lock, Queue, RaftcoordError, Variable
from raftcoord.protocol.stalls import STALLED_AFTER_S

ROOT: Final = Path(__file__).resolve().parents[1]
PICTURE: Final = ROOT / "docs/_static/page.png"
DEADLOCK_PICTURE: Final = ROOT / "docs/_static/deadlock.png"
PAGE: Final = ROOT / "raftcoord/console/page"
KEY: Final = b"Digest of raftcoord/console/page"
WIDTH: Final = 1200
BEFORE_S, AFTER_S = 45, 15  # before and after the leader is killed

# True while clients wait for a lock and a queue has dead letters.
BUSY: Final = """
document.querySelector("#contended .waiters") && document.querySelector("#deepest button .badge")
"""
OVERVIEW_END: Final = 'document.querySelector(".events").offsetTop'
LOCKS_END: Final = 'document.querySelector("#locks .content").getBoundingClientRect().bottom + 24'
# Frame the page and make its surroundings transparent, so that it suits any background.
FRAME: Final = """
const {style} = document.body;
document.documentElement.style.background = "transparent";
const height = Math.ceil(%s);
document.querySelector("header").style.position = "static"; // keeps the frame's rounded corners
Object.assign(style, {border: "1px solid #9aa1ab", borderRadius: "12px"});
Object.assign(style, {height: `${height}px`, overflow: "hidden"});
height;
"""
# The page has few colours, so a palette more than halves the file size.
PALETTE: Final = """
(async () => {
  const bitmap = await createImageBitmap(await (await fetch("data:image/png;base64,%s")).blob());
  const {width, height} = bitmap;
  const context = new OffscreenCanvas(width, height).getContext("2d");
  context.drawImage(bitmap, 0, 0);
  const pixels = new Uint32Array(context.getImageData(0, 0, width, height).data.buffer);
  const counts = new Map();
  for (const pixel of pixels) counts.set(pixel, (counts.get(pixel) ?? 0) + 1);
  const parts = (colour) => [0, 8, 16, 24].map((shift) => (colour >>> shift) & 255);
  const colours = [...counts.keys()].sort((one, other) => counts.get(other) - counts.get(one));
  const kept = colours.slice(0, 256).map(parts);
  const distance = (one, other) => one.reduce((sum, part, place) => sum + (part - other[place]) ** 2, 0);
  const places = new Map(colours.map((colour, place) => {
    if (place < 256) return [colour, place];
    const distances = kept.map((each) => distance(each, parts(colour)));
    return [colour, distances.indexOf(Math.min(...distances))];
  }));
  const reader = new FileReader();
  const read = new Promise((resolve) => (reader.onload = resolve));
  reader.readAsDataURL(new Blob([Uint8Array.from(pixels, (pixel) => places.get(pixel))]));
  await read;
  return {width, height, kept, pixels: reader.result.split(",")[1]};
})()
"""


def digest() -> bytes:
    """Return the SHA-256 digest of the UI's current files."""
    files = sorted(PAGE.iterdir())
    return hashlib.sha256(b"".join(file.name.encode() + b"\0" + file.read_bytes() for file in files)).digest()


def digest_in(png: bytes) -> bytes | None:
    """Return the digest embedded in a screenshot, or None if it has none."""
    place = 8
    while place < len(png):
        (length,) = struct.unpack_from(">I", png, place)
        kind, data = png[place + 4 : place + 8], png[place + 8 : place + 8 + length]
        if kind == b"tEXt" and data.startswith(KEY + b"\0"):
            return bytes.fromhex(data.removeprefix(KEY + b"\0").decode())
        place += 12 + length
    return None


def png_of(width: int, height: int, colours: list[list[int]], pixels: bytes) -> bytes:
    """Encode an indexed-colour PNG. Each byte of `pixels` is an index into `colours`."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    rows = b"".join(b"\0" + pixels[row * width : (row + 1) * width] for row in range(height))
    return b"".join(
        (
            b"\x89PNG\r\n\x1a\n",
            chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 3, 0, 0, 0)),
            chunk(b"tEXt", KEY + b"\0" + digest().hex().encode()),
            chunk(b"PLTE", b"".join(bytes(colour[:3]) for colour in colours)),
            chunk(b"tRNS", bytes(colour[3] for colour in colours)),
            chunk(b"IDAT", zlib.compress(rows, 9)),
            chunk(b"IEND", b""),
        )
    )


def produce(client: Client, chance: random.Random) -> None:
    """Enqueue one second's work. Thumbnails arrive faster than their workers finish them."""
    for name, count in (("thumbnails", chance.randrange(8, 30)), ("emails", chance.randrange(4))):
        for _ in range(count):
            work_queue(client, name).put({"order": chance.randrange(10_000)}, headers={"source": "checkout"})
    work_queue(client, "emails").put({"reminder": chance.randrange(10_000)}, delay=600)
    if chance.random() < 0.3:
        work_queue(client, "webhooks").put({"event": "order.paid"})
    Variable(f"carts/{chance.randrange(10_000)}", client=client).set({"items": [1, 2, 3]}, ttl=900)
    time.sleep(1)


def consume(name: str, failure_rate: float, client: Client, chance: random.Random) -> None:
    with work_queue(client, name).claim(timeout=1):
        time.sleep(chance.uniform(0.1, 0.5))
        if chance.random() < failure_rate:
            raise ValueError("cannot process the item")


def hold(name: str, hold_s: float, client: Client, chance: random.Random) -> None:
    with Lock(name, client=client):
        time.sleep(hold_s)


def work_queue(client: Client, name: str) -> Queue[Any]:
    return Queue(name, client=client, deliveries_max=1, dead_letter=f"{name}.failed")


STEPS: Final[dict[str, Callable[[Client, random.Random], None]]] = {  # by client name
    "web": produce,
    **{f"resizer-{number}": partial(consume, "thumbnails", 0.03) for number in (1, 2, 3)},
    **{f"mailer-{number}": partial(consume, "emails", 0) for number in (1, 2)},
    **{f"billing-{number}": partial(hold, "invoices", 4) for number in (1, 2, 3)},
    **{f"indexer-{number}": partial(hold, "search-index", 7) for number in (1, 2)},
}


@contextlib.contextmanager
def at_work(address: str) -> Iterator[None]:
    """Repeat each client's step in its own thread for the duration of the block."""
    ended = threading.Event()

    def run(name: str) -> None:
        chance = random.Random(name)
        with Client(address, name=name, set_as_default=False) as client:
            while not ended.is_set():
                with contextlib.suppress(RaftcoordError, ValueError):
                    STEPS[name](client, chance)

    threads = [threading.Thread(target=run, args=(name,)) for name in STEPS]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        ended.set()
        for thread in threads:
            thread.join()


@contextlib.contextmanager
def showing(address: str, fragment: str = "") -> Iterator[Any]:
    """Run `raftcoord ui`, and yield a browser that shows it."""
    from tests.integration.browser import CHROMIUM, Browser

    if CHROMIUM is None:
        raise SystemExit("Chromium was not found: install it to take the screenshot")
    with tempfile.TemporaryDirectory() as profile:
        command = [sys.executable, "-m", "raftcoord.cli", "--address", address, "ui", "--no-browser"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as page:
            assert page.stdout is not None
            url = page.stdout.readline().split()[-1]
            try:
                with Browser(Path(profile), width=WIDTH) as browser:
                    browser.open(url + fragment)
                    yield browser
            finally:
                page.terminate()


def take_overview() -> bytes:
    """Return a PNG of the Overview, shortly after the leader was killed."""
    with LocalCluster() as cluster, at_work(cluster.address), showing(cluster.address) as browser:
        time.sleep(BEFORE_S)
        cluster.kill(cluster.leader())
        time.sleep(AFTER_S)
        browser.until(BUSY)
        return picture_of(browser, OVERVIEW_END)


def wait_until_closed(lock: Lock) -> None:
    with contextlib.suppress(RaftcoordError):
        lock.acquire()


def take_deadlock() -> bytes:
    """Return a PNG of the Locks view, while two clients wait for each other and a third waits behind them."""
    with LocalCluster() as cluster, contextlib.ExitStack() as stack:
        payer, refunder, web = (
            stack.enter_context(Client(cluster.address, name=name, set_as_default=False))
            for name in ("payer", "refunder", "web")
        )
        Lock("accounts", client=payer).acquire()
        Lock("orders", client=refunder).acquire()
        for name, client in (("orders", payer), ("accounts", refunder), ("orders", web)):
            threading.Thread(target=wait_until_closed, args=(Lock(name, client=client),)).start()
            time.sleep(1)
        with showing(cluster.address, "#/locks") as browser:
            time.sleep(STALLED_AFTER_S)
            browser.until('document.querySelector("#locks .notice.bad")')
            return picture_of(browser, LOCKS_END)


def picture_of(browser: Any, end: str) -> bytes:
    """Capture the browser's page from the top to `end`, a JavaScript expression for a height."""
    height = browser.run(FRAME % end)
    browser("Emulation.setDefaultBackgroundColorOverride", color={"r": 0, "g": 0, "b": 0, "a": 0})
    browser(
        "Emulation.setDeviceMetricsOverride", width=WIDTH, height=height, deviceScaleFactor=2, mobile=False
    )
    photo = browser("Page.captureScreenshot")["data"]
    browser.open("about:blank")
    seen = browser.run(PALETTE % photo)
    return png_of(seen["width"], seen["height"], seen["kept"], base64.b64decode(seen["pixels"]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that the pictures are up to date")
    is_check = parser.parse_args().check
    for picture, take in ((PICTURE, take_overview), (DEADLOCK_PICTURE, take_deadlock)):
        if not is_check:
            picture.write_bytes(take())
        elif digest_in(picture.read_bytes()) != digest():
            print(f"{picture.relative_to(ROOT)} is out of date: run `make screenshot`", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
