"""`make generate`: what it makes of an asyncio class. `make lint` checks that nobody forgot to run it."""

from __future__ import annotations

from pathlib import Path

import generate_sync
import pytest

HANDLE = '''
"""A bell that any client may ring, for asyncio."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, Final, Generic, NamedTuple, overload

from raftcoord.client.client import Client
from raftcoord.client.handle import Handle
from raftcoord.client.lease_handle import Guard
from raftcoord.client.timeouts import Timeout
from raftcoord.client.typed_values import T
from raftcoord.protocol.errors import Rejected
from raftcoord.protocol.values import Name

LOUD: Final = 10


class BellCracked(Rejected):
    """It rings no more."""


class BellStatus(NamedTuple):
    """How often it rang."""

    count: int


class Bell(Handle):
    """Rings for the task that waits."""

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        volume: int = LOUD,
        on_ring: Callable[[int], object] | None = None,
    ) -> None:
        super().__init__(name, client)

    @property
    def volume(self) -> int:
        return LOUD

    async def ring(self, times: Iterable[int], timeout: Timeout = None, *, tone: str = "c") -> BellStatus:
        """Ring it in `async with`.

        Args:
            times: when.
        """
        return BellStatus(self._count(times))

    def _count(self, times: Iterable[int]) -> int:
        return len(list(times))

    def guard(self) -> Guard[Any]:
        """Cancel a task."""
        raise NotImplementedError

    def listen(self, timeout: Timeout = None) -> Listener[int]:
        """Return what hears it."""
        return Listener(self._client)


class Listener(Handle, Generic[T]):
    """Hears a bell."""

    def __init__(self, client: Client) -> None:
        super().__init__("x", client)

    def __aiter__(self) -> Listener[T]:
        return self

    async def __anext__(self) -> T:
        raise NotImplementedError

    @overload
    async def hear(self) -> T: ...  # type: ignore[overload-overlap]
    @overload
    async def hear(self, count: int) -> list[T]: ...
    async def hear(self, count: int = 0) -> Any:
        """Hear it."""

    async def hush(self) -> None:
        """End it."""
'''

SYNC = '''
# `make generate` writes this file from the `*handle.py` next to it. Edit those, and run it again.
"""The synchronous objects of this folder; `raftcoord.sync.handle` says what they have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Generic, overload

from raftcoord.client.handle import each_of
from raftcoord.client.ownership import on_behalf_of_this_thread
from raftcoord.client.timeouts import Timeout
from raftcoord.client.typed_values import T
from raftcoord.objects.bell import handle
from raftcoord.objects.bell.handle import LOUD, BellStatus
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
from raftcoord.sync.client import Client
from raftcoord.sync.handle import SyncHandle, given_or_current, on_callback_thread


@public("raftcoord")
class Bell(SyncHandle):
    """Rings for the thread that waits."""

    _aio: handle.Bell

    def __init__(
        self,
        name: Name | None = None,
        client: Client | None = None,
        *,
        volume: int = LOUD,
        on_ring: Callable[[int], object] | None = None,
    ) -> None:
        client = given_or_current(client)
        aio = handle.Bell(name, client.aio, volume=volume, on_ring=on_callback_thread(on_ring))
        SyncHandle.__init__(self, client, aio)

    @property
    def volume(self) -> int:
        with on_behalf_of_this_thread():
            return self._aio.volume

    def ring(self, times: Iterable[int], timeout: Timeout = None, *, tone: str = "c") -> BellStatus:
        """Ring it in `with`.

        Args:
            times: when.
        """
        return self._client.run(self._aio.ring(list(each_of(times)), timeout, tone=tone))

    def listen(self, timeout: Timeout = None) -> Listener[int]:
        """Return what hears it."""
        with on_behalf_of_this_thread():
            return Listener(self._client, self._aio.listen(timeout))


@public("raftcoord")
class Listener(SyncHandle, Generic[T]):
    """Hears a bell."""

    _aio: handle.Listener[T]

    def __iter__(self) -> Listener[T]:
        return self

    def __next__(self) -> T:
        return self._client.run(self._aio.__anext__())

    @overload
    def hear(self) -> T: ...  # type: ignore[overload-overlap]

    @overload
    def hear(self, count: int) -> list[T]: ...

    def hear(self, count: int = 0) -> Any:
        """Hear it."""
        return self._client.run(self._aio.hear(count))

    def hush(self) -> None:
        """End it."""
        self._client.run(self._aio.hush())
'''

WATCH = '''
    async def watch(self, timeout: Timeout = None) -> AsyncIterator[int]:
        """Iterate over its rings."""
        yield 1
'''
WATCH_BY_HAND = """
from raftcoord.sync.handle import SyncHandle


@public("raftcoord")
class SyncBell(SyncHandle):
    def _watch(self, timeout): ...
"""
WATCHED = '''
    def watch(self, timeout: Timeout = None) -> Iterator[int]:
        """Iterate over its rings."""
        return self._watch(timeout)
'''


@pytest.fixture
def bell(tmp_path: Path) -> Path:
    """Return the folder of a new kind of object, in a package that has no other."""
    package = tmp_path / "raftcoord"
    folder = package / "objects" / "bell"
    folder.mkdir(parents=True)
    (folder / "handle.py").write_text(HANDLE.lstrip())
    for shared in ("client", "sync"):
        (package / shared).symlink_to(generate_sync.ROOT / "raftcoord" / shared)
    for names in ("__init__.py", "aio.py"):
        above, _, _ = (generate_sync.ROOT / "raftcoord" / names).read_text().partition(generate_sync.BEGIN)
        (package / names).write_text(above + generate_sync.BEGIN + generate_sync.END + "\nlast = 1\n")
    return folder


def test_a_handle_is_all_that_a_new_kind_needs(bell: Path) -> None:
    package = bell.parents[1]
    files = generate_sync.generate(package.parent)
    assert files.keys() == {bell / "sync.py", package / "__init__.py", package / "aio.py"}
    assert files[bell / "sync.py"] == SYNC.lstrip()
    for name, module in (("__init__.py", "sync"), ("aio.py", "handle")):
        public = files[package / name]
        assert f"from raftcoord.objects.bell.{module} import Bell" in public
        assert "from raftcoord.objects.bell.handle import " in public
        exported = public.partition("__all__ = ")[2].partition("]")[0]
        assert {'"Bell"', '"BellStatus"', '"Client"', '"Listener"'} <= set(exported.replace(",", "").split())
        assert ('"BellCracked"' in exported) == (name == "__init__.py"), "exceptions are there only"
        assert public.endswith(generate_sync.END + "\nlast = 1\n")


def test_a_method_can_be_written_by_hand_and_must_be_where_asyncio_has_types_of_its_own(bell: Path) -> None:
    (bell / "handle.py").write_text(
        HANDLE.replace("    def _count(", WATCH.lstrip("\n") + "\n    def _count(")
    )
    with pytest.raises(SystemExit, match=r"Bell.watch .* SyncBell._watch in sync_base.py"):
        generate_sync.generate(bell.parents[2])

    (bell / "sync_base.py").write_text(WATCH_BY_HAND)
    text = generate_sync.generate(bell.parents[2])[bell / "sync.py"]
    assert "class Bell(SyncBell):" in text
    assert "from raftcoord.objects.bell.sync_base import SyncBell" in text
    assert text.count("watch") == 2
    assert WATCHED in text


def test_a_file_that_is_out_of_date_is_noticed(bell: Path, capsys: pytest.CaptureFixture[str]) -> None:
    root = bell.parents[2]
    with pytest.raises(SystemExit, match=r"bell/sync.py is out of date: run `make generate`"):
        generate_sync.main(["--check"], root)
    assert not (bell / "sync.py").exists()

    generate_sync.main([], root)
    assert "wrote raftcoord/objects/bell/sync.py" in capsys.readouterr().out
    generate_sync.main(["--check"], root)

    (bell / "handle.py").write_text(HANDLE.replace("End it.", "End this."))
    with pytest.raises(SystemExit, match="out of date"):
        generate_sync.main(["--check"], root)
