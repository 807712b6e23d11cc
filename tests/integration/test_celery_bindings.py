"""The bindings of a temporary queue end with its kombu connection."""

import contextlib

import kombu
import pytest

import raftcoord
import raftcoord.celery
from tests.support.waiting import eventually


@pytest.mark.slow
def test_celery_connection_closed_in_an_outage_unbinds_its_temporary_queues() -> None:
    with raftcoord.LocalCluster(1) as cluster:
        connection = kombu.Connection(
            f"raftcoord://{cluster.address}", transport_options={"session_ttl": 600}
        )
        exchange = kombu.Exchange("news", "fanout")
        kombu.Queue("temporary", exchange, auto_delete=True).declare(channel=connection.default_channel)
        with contextlib.closing(connection.transport.raftcoord) as client:
            session = client.session_id
            assert list(client.names("bindings/"))
            cluster.kill(0)
            assert eventually(lambda: client.state is not raftcoord.ClientState.CONNECTED)
            connection.close()
            cluster.heal()
            assert eventually(lambda: not list(client.names("bindings/")))
            assert client.session_id == session
