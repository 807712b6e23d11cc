"""Records the schema, logs and public surface of each published release that lacks them.

Usage: make record-release

Invariants:
  1. A record comes from the release's own commit, never from the working tree.
  2. An existing record is never overwritten.
"""

from __future__ import annotations

import json
import lzma
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import msgspec

from jepsen_tests.releases import PUBLISHED, ROOT, unpack
from tests.compatibility.release_records import RECORDS

RECORDERS: Final = {
    "schema.json": "tests.compatibility.frozen_schema:schema",
    "logs.msgpack.xz": "tests.compatibility.stored_logs:logs",
    "surface.json": "tests.compatibility.public_surface:surface",
    "openapi.msgpack.xz": "tests.compatibility.public_surface:openapi",
}
IN_RELEASE: Final = """
import os, pkgutil, sys, msgspec, raftcoord
assert os.path.samefile(raftcoord.__path__[0], "raftcoord"), f"imported {raftcoord.__file__}"
sys.stdout.buffer.write(msgspec.msgpack.encode(pkgutil.resolve_name(sys.argv[1])()))
"""


def run_recorder(tree: Path, name: str) -> bytes:
    """Run a recorder on the source tree of any release, and return its result as MessagePack."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tree), str(ROOT)])}
    command = [sys.executable, "-c", IN_RELEASE, RECORDERS[name]]
    return subprocess.check_output(command, cwd=tree, env=environment)


def record(release: str, name: str) -> bytes:
    """Return the contents of one record, as the release's own code produces it."""
    with tempfile.TemporaryDirectory() as directory:
        tree = unpack(release, Path(directory), ".")
        shutil.rmtree(tree / "tests")  # it would hide the current recorders
        packed = run_recorder(tree, name)
    if name.endswith(".xz"):
        return lzma.compress(packed)
    return (json.dumps(msgspec.msgpack.decode(packed), indent=0) + "\n").encode()


def main() -> None:
    for release in PUBLISHED:
        for name in RECORDERS:
            if not (file := RECORDS / release / name).exists():
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(record(release, name))
                print(f"Recorded {file}")


if __name__ == "__main__":
    main()
