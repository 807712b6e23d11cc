"""Address parsing, which servers, peers and clients share."""

import pytest

from raftcoord.protocol.addresses import is_loopback, parse_address


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("h:1", ("h", 1)),
        ("[::1]:65535", ("::1", 65535)),
        ("[fe80::1]:17", ("fe80::1", 17)),
        ("a.b-c:7400", ("a.b-c", 7400)),
    ],
)
def test_parse_address_splits_host_and_port(text: str, expected: tuple[str, int]) -> None:
    assert parse_address(text) == parse_address(text, 9) == expected


@pytest.mark.parametrize("host", ["h", "[::1]"])
def test_parse_address_requires_port_unless_default_is_given(host: str) -> None:
    assert parse_address(host, 9) == (host.strip("[]"), 9)
    with pytest.raises(ValueError, match=r"invalid address .*: expected host:port"):
        parse_address(host)


@pytest.mark.parametrize(
    "text", ["", ":", ":1", "::1:1", "::1", "[::1", "[::1]7", "[]:1", "a b:1", " a:1", "a,b:1", "http://a:1"]
)
def test_parse_address_rejects_malformed_address(text: str) -> None:
    for port_default in (None, 9):
        with pytest.raises(ValueError, match="invalid address"):
            parse_address(text, port_default)


@pytest.mark.parametrize(
    "host", ["$(id)", "a;b", "a|b", "`b`", "a&b", "a>b", "'a'", "a\\", "a\x1b[2J", "a\u202e", "a\xa0b"]
)
def test_parse_address_rejects_shell_metacharacters(host: str) -> None:
    with pytest.raises(ValueError, match="invalid address"):
        parse_address(f"{host}:7400")


@pytest.mark.parametrize("port", ["", "0", "65536", "-1", "x", "²", "1 "])
def test_parse_address_rejects_invalid_port(port: str) -> None:
    with pytest.raises(ValueError, match="invalid port"):
        parse_address(f"h:{port}", 9)


def test_is_loopback_accepts_only_loopback_hosts() -> None:
    hosts = ("127.0.0.1", "127.1", "127.218.28673", "::1", "localhost", "LocalHost")
    assert [host for host in hosts if not is_loopback(host)] == []
    others = ("10.0.0.1", "10.127", "0.0.0.0", "::", "127.example.com", "localhost.example.com", "ü")
    assert [host for host in others if is_loopback(host)] == []
