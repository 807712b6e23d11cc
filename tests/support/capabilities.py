"""Marks for tests that need something that macOS lacks."""

import os
import socket

import pytest


def _has_loopback_range() -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.2", 0))
        except OSError:
            return False
    return True


def _has_full_device() -> bool:
    try:
        os.close(os.open("/dev/full", os.O_WRONLY))
    except OSError:
        return False
    return True


needs_loopback_range = pytest.mark.skipif(not _has_loopback_range(), reason="only Linux has 127.0.0.2")
needs_full_device = pytest.mark.skipif(not _has_full_device(), reason="only Linux has /dev/full")
