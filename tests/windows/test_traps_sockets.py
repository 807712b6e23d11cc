"""Sockets and the server's event loop on Windows. What Wine cannot show is injected."""

import asyncio
import contextlib
import errno
import signal
import socket
import struct
import threading
from unittest import mock

import pytest

from raftcoord.console.web import WebServer
from raftcoord.local.ports import reserve
from raftcoord.runtime.windows import api, sockets
from raftcoord.runtime.windows.event_loop import ServerLoop, UnboundedSelector

LOOPS = [asyncio.ProactorEventLoop, ServerLoop]


def listen(port=0):
    return sockets.listen(("127.0.0.1", port), socket.AF_INET, backlog=5, dualstack_ipv6=False)


def run(make_loop, coroutine):
    with contextlib.closing(make_loop()) as loop:
        return loop.run_until_complete(coroutine)


@pytest.fixture
def ioctls(monkeypatch):
    """The control code and the input of each WSAIoctl call."""
    real, calls = api.socket_ioctl, []
    monkeypatch.setattr(api, "socket_ioctl", lambda *given: (calls.append(given[1:3]), real(*given)))
    return calls


@pytest.mark.parametrize("make_loop", LOOPS)
def test_loopback_connections_turn_syn_retransmissions_off(make_loop, ioctls):
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            run(make_loop, sockets.connect(asyncio.Protocol, *bound.getsockname()))
        with pytest.raises(ConnectionRefusedError):
            sockets.connect_blocking(*bound.getsockname(), 30)
    assert ioctls == [(0x98000011, b"\xff\xff\xfe\x00")] * 2


def test_connections_to_other_machines_keep_syn_retransmissions(ioctls):
    sockets._new_connection("192.0.2.1").close()  # never connects
    assert not ioctls


@pytest.mark.parametrize("make_loop", LOOPS)
def test_connection_has_no_delay_and_ends_quietly_after_a_reset(make_loop, monkeypatch):
    def shutdown(self, how):
        raise ConnectionResetError(errno.WSAECONNRESET, "reset")

    async def connect_and_reset(listening):
        loop, reader = asyncio.get_running_loop(), asyncio.StreamReader()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await sockets.connect(lambda: protocol, *listening.getsockname())
        connection = transport.get_extra_info("socket")
        assert connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        with listening.accept()[0] as accepted:
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("HH", 1, 0))
        with contextlib.suppress(ConnectionError):
            await reader.read()
        transport.close()
        await asyncio.sleep(0)
        return connection.fileno()

    errors = []
    monkeypatch.setattr(socket.socket, "shutdown", shutdown)
    with listen() as listening:
        assert (run(make_loop, connect_and_reset(listening)), errors) == (-1, [])


def test_port_of_a_listener_cannot_be_taken():
    with listen() as listening:
        port = listening.getsockname()[1]
        assert listening.getsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE)
        for take in (lambda: listen(port), lambda: reserve([port]), lambda: WebServer(None, None, port)):
            with pytest.raises(OSError, match=r"\w") as caught:
                take()
            assert caught.value.errno == errno.EADDRINUSE
    assert sockets.error_text(errno.EADDRINUSE) != "Unknown error"


def test_no_server_sets_so_reuseaddr():
    with listen() as listening, WebServer(None, None) as web:
        for each in (listening, web.socket):
            assert not each.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)


def test_listener_starts_while_old_connections_prevent_an_exclusive_bind(monkeypatch):
    bind = socket.socket.bind

    def refuse_exclusive(self, address):
        if self.getsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE):
            raise OSError(errno.EADDRINUSE, "in use")
        bind(self, address)

    monkeypatch.setattr(socket.socket, "bind", refuse_exclusive)
    with listen() as listening:
        socket.create_connection(listening.getsockname()).close()


def take_port(monkeypatch, host, code=errno.EADDRINUSE):
    """Return a port on which only a bind to `host` itself fails, as if this user had bound it on Windows."""

    def bind(address):
        if address == (host, 7400):
            raise OSError(code, "injected")

    def fake_socket(family, kind):
        fake = mock.MagicMock(family=family, bind=bind)
        fake.__enter__.return_value = fake
        return fake

    monkeypatch.setattr(socket, "socket", fake_socket)
    return 7400


def listen_on(host, port):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return sockets.listen((host, port), family, backlog=5, dualstack_ipv6=host == "::")


@pytest.mark.parametrize(
    ("taken", "wanted"),
    [("0.0.0.0", "127.0.0.1"), ("127.0.0.1", "0.0.0.0"), ("::", "::1"), ("::1", "::"), ("127.0.0.1", "::")],
)
def test_port_taken_on_an_overlapping_address_is_in_use(monkeypatch, taken, wanted):
    port = take_port(monkeypatch, taken)
    with pytest.raises(OSError, match="injected"):
        listen_on(wanted, port)
    listen_on(wanted, port - 1).close()


def test_port_taken_on_an_overlapping_address_cannot_be_reserved(monkeypatch):
    with pytest.raises(OSError, match=r"cannot use port .* injected"):
        reserve([take_port(monkeypatch, "0.0.0.0")])


@pytest.mark.parametrize(
    ("other", "code", "wanted"),
    [("127.0.0.1", errno.EADDRINUSE, "127.0.0.2"), ("127.0.0.1", errno.EADDRNOTAVAIL, "0.0.0.0")],
)
def test_port_is_free_unless_taken_on_an_overlapping_address(monkeypatch, other, code, wanted):
    listen_on(wanted, take_port(monkeypatch, other, code)).close()


@pytest.mark.parametrize(("events", "nulls"), [(1, [False, True, True]), (2, [True, False, False])])
def test_selector_passes_null_for_an_empty_set(monkeypatch, events, nulls):
    real, calls = api.select, []
    monkeypatch.setattr(api, "select", lambda *given: (calls.append(given[1:4]), real(*given)))
    with socket.socket(type=socket.SOCK_DGRAM) as ready, UnboundedSelector() as selector:
        ready.bind(("127.0.0.1", 0))
        ready.sendto(b"x", ready.getsockname())
        selector.register(ready, events)
        assert [(key.fileobj, found) for key, found in selector.select(60)] == [(ready, events)]
    assert [each is None for each in calls[0]] == nulls


def test_selector_watches_more_than_512_sockets():
    with contextlib.ExitStack() as stack, UnboundedSelector() as selector:
        for _ in range(520):
            last = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            last.bind(("127.0.0.1", 0))
            selector.register(last, 1)
        assert selector.select(0) == []
        last.sendto(b"x", last.getsockname())
        assert [(key.fileobj, events) for key, events in selector.select(60)] == [(last, 1)]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGBREAK])
def test_signal_from_another_thread_wakes_an_idle_loop(number):
    before = signal.getsignal(number)
    with contextlib.closing(ServerLoop()) as loop:
        loop.add_signal_handler(signal.SIGTERM, loop.stop)
        sender = threading.Timer(0.2, signal.raise_signal, [number])
        loop.call_soon(sender.start)
        loop.run_forever()  # no timer would end `select`
        sender.join()
    assert signal.getsignal(number) is before
