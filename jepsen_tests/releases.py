"""Other releases for upgrade tests: published ones from Git, and a future one from tests/integration."""

import subprocess
from importlib import import_module
from pathlib import Path
from typing import Final

from jepsen_tests.hosts.replica import ROOT
from raftcoord import Client, __version__
from raftcoord.machine import Machine
from raftcoord.protocol.errors import Code, RaftcoordError
from raftcoord.protocol.values import pack_name, pack_value

RESPONSE_TIMEOUT_S: Final = 10.0
NEXT_RELEASE: Final = "--next-release"  # an option of `hosts/launcher.py`
_NEXT_RELEASE_MODULE: Final = "tests.integration.next_release"
PUBLISHED: Final = {  # oldest first
    "0.1.0": "d775e5939333b322016d91706570721d1f639a0c",
    "0.2.0": "8725c7db4ec4446d9a4e57df2ff144c8610c8f90",
    "0.3.0": "44f7fc9098b9e61cdea976add9652f607ae33eba",
    "0.4.0": "09269e680481acfe3467aedf09ad8d644600c2de",
    "0.5.0": "5c72166dcc6253dcd895817dff012a2b35b9a26d",
    "0.6.0": "9137cb252128c4686425a87e3872348cb257ff64",
    "0.7.0": "c6c9970d5a38dbf7455b561697729bb8dba630ca",
    "0.8.0": "4b354249d24f4df617b5ff4cb34240a021ef7653",
    "0.9.0": "9c14a38fcd8ee70c79890abeddd922e906c8f9f0",
    "0.9.1": "41d528488ca699e1910229ba087af27870266ff9",
    "0.10.0": "76b5da3b898a4c007a33bead867828d003bbe621",
    "0.11.0": "64d4b3737b06be5947d6eab113b2e378ba0b0d8e",
    "0.12.0": "a1eebc6a4ee4e9b2b42c0587d0780539f6d60b1f",
    "0.13.0": "9dc462461ac97429e24d185101d6468fcfc613c7",
    "0.14.0": "e5ff8b98cee888579375872455b9ddb6c6bd6287",
    "0.15.0": "6756d16d3c6115be7a78043813ff0d76f7df553e",
    "0.16.0": "97433d966ce264fc6862de0fa6b13bfddb237f34",
    "0.17.0": "9751436f85b00e38f51b41dab94f7ab2444a65d7",
    "0.18.0": "d21d1efc389c2750aac1060168d11f48dddbf578",
}
LATEST: Final = list(PUBLISHED)[-1]
# This tree's own version is published too, until the version is raised.
EARLIER: Final = tuple(release for release in PUBLISHED if release != __version__)
PREVIOUS: Final = EARLIER[-1]  # the only release that runs beside this one


def is_in_git_history(release: str) -> bool:
    """Whether this checkout's Git history contains the release's commit."""
    command = ["git", "-C", str(ROOT), "cat-file", "-e", PUBLISHED[release]]
    return subprocess.run(command, capture_output=True).returncode == 0


def bootstrap_settings(release: str) -> dict[str, str]:
    """Return the settings with which a published release creates its cluster without `raftcoord init`."""
    releases = list(PUBLISHED)
    return {"bootstrap": "auto"} if releases.index(release) >= releases.index("0.17.0") else {}


def unpack(release: str, directory: Path, path: str = "raftcoord") -> Path:
    """Extract `path` of a published release under `directory` if needed, and return its import path."""
    code = directory / f"raftcoord-{release}"
    if not code.exists():
        code.mkdir()
        command = ["git", "-C", str(ROOT), "archive", PUBLISHED[release], path]
        archive = subprocess.run(command, capture_output=True, check=True).stdout
        subprocess.run(["tar", "-x", "-C", str(code)], input=archive, check=True)
    return code


def next_machine() -> Machine:
    """Return an empty state machine of the future release, which extends the current one."""
    machine: Machine = import_module(_NEXT_RELEASE_MODULE).next_machine()
    return machine


def call_new_operation(address: str) -> Code:
    """Send the future release's new operation to `address`, and return the response code.

    Raises:
        OSError: there was no response.
    """
    operation = import_module(_NEXT_RELEASE_MODULE).Exchange(pack_name("news"), pack_value(1))
    try:
        with Client(address, set_as_default=False) as client:
            code, _ = client.run(client.aio.request(operation, RESPONSE_TIMEOUT_S))
    except RaftcoordError as error:
        raise OSError(str(error)) from error
    return Code(code)
