"""The cache of the DNS server behind the `rollout` nemesis."""

from jepsen_tests.hosts.name_server import SERVICE, NameServer, dns_name


def test_name_server_repeats_old_address_for_whole_cache_time_after_each_move() -> None:
    now = 0.0
    server = NameServer(30, lambda: now)
    server.publish("n1", "10.0.0.1")
    for old, new in (("10.0.0.1", "10.0.1.1"), ("10.0.1.1", "10.0.2.1")):
        assert server.look_up(dns_name("n1")) == [old]
        now += 20
        server.publish("n1", new)
        now += 29
        assert server.look_up(dns_name("n1")) == [old]
        now += 1
        assert server.look_up(dns_name("n1")) == [new]


def test_name_server_caches_service_name_from_its_lookup() -> None:
    now = 0.0
    server = NameServer(30, lambda: now)
    server.publish("n1", "10.0.0.1")
    server.publish("n2", "10.0.0.2")
    assert server.look_up(SERVICE) == ["10.0.0.1", "10.0.0.2"]
    now = 29
    server.publish("n2", "10.0.1.2")
    assert server.look_up(SERVICE) == ["10.0.0.1", "10.0.0.2"]
    now = 30
    assert server.look_up(SERVICE) == ["10.0.0.1", "10.0.1.2"]
    assert server.look_up(dns_name("n3")) == []
