"""In a container, operator commands reach their own replica on a loopback address that the host has."""

import errno
import socket

import click
import pytest

from raftcoord.cli import operator


@pytest.mark.parametrize(("has_ipv6", "expected"), [(True, "[::1]:7400"), (False, "127.0.0.1:7400")])
def test_wildcard_listener_is_reached_over_ipv4_without_ipv6(monkeypatch, tmp_path, has_ipv6, expected):
    def bind(host):
        if not has_ipv6:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        return socket.socket()

    monkeypatch.setattr(operator, "bind_any_port", bind)
    file = tmp_path / "raftcoord.toml"
    file.write_text('name = "a"\ndata_dir = "data"\nlisten = "[::]:7400"\nadvertise = "a:7400"\n', "utf-8")
    with click.Context(click.Command("status")) as context:
        context.params["config"] = str(file)
        assert list(operator._resolve_target().addresses) == [expected]
