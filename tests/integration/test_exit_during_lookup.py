"""A client process exits while the DNS lookup of a dead replica's name is still running."""

import pytest

from tests.support.scripts import run_script


def test_process_exits_without_waiting_for_a_slow_lookup(cluster):
    program = """
        import os, socket, threading
        import raftcoord

        real, is_looking_up = socket.getaddrinfo, threading.Event()

        def look_up(host, *arguments, **options):
            if host == "localhost":
                is_looking_up.set()
                threading.Event().wait()
            return real(host, *arguments, **options)

        socket.getaddrinfo = look_up  # uvloop's own lookups, which crash an exiting process, bypass this
        with raftcoord.Client(f"localhost:{os.environ['PORT']},{os.environ['ADDRESS']}"):
            print(raftcoord.Lock("free").locked(), is_looking_up.wait(20))
        """
    port = cluster.address.rpartition(":")[2]
    assert run_script(program, ADDRESS=cluster.address, PORT=port) == "False True\n"


@pytest.mark.slow
@pytest.mark.parametrize("patch", ["patch_all()", "patch_all(thread=False)"])
def test_gevent_client_resolves_names_and_exits_without_waiting_for_a_slow_lookup(cluster, patch):
    program = """
        import _socket, logging, os
        import raftcoord

        real, asked = _socket.getaddrinfo, set()

        def look_up(host, *arguments):
            asked.add(host)
            if host == "slow.test":
                monkey.get_original("time", "sleep")(600)
            if host == "unknown.test":
                raise _socket.gaierror("no such name")
            return real(host, *arguments)

        _socket.getaddrinfo = look_up
        logging.disable()  # thread=False is warned about
        port = os.environ["PORT"]
        with raftcoord.Client(f"slow.test:{port},unknown.test:{port},localhost:{port}"):
            print(raftcoord.Lock("free").locked(), "slow.test" in asked)
        """
    port = cluster.address.rpartition(":")[2]
    assert run_script(f"from gevent import monkey; monkey.{patch}", program, PORT=port) == "False True\n"
