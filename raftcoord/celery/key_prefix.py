"""Guards against two apps that rely on `global_keyprefix` to keep their tasks apart.

The broker ignores the prefix, so two such apps in one namespace would share their queues. The first prefix
that is used in a namespace is stored in the variable `global_keyprefix`, and any other prefix is refused. An
app without a prefix is never refused.
"""

from __future__ import annotations

import shlex
from typing import Final

from kombu.utils.encoding import bytes_to_str

from raftcoord import UNSET, AccessDenied, Client, LimitReached, StoreFull, Variable
from raftcoord.brokers.clients import SCHEME
from raftcoord.brokers.quota import using_reserve
from raftcoord.celery.settings import warn_once

_VARIABLE: Final = "global_keyprefix"


def check_key_prefix(client: Client, namespace: str, prefix: str | bytes) -> None:
    """Record the namespace's prefix. Raise ValueError if it already has another."""
    variable, own = Variable[str](_VARIABLE, client=client), str(bytes_to_str(prefix))
    try:
        with using_reserve():
            while (first := variable.get(default=None)) is None:
                variable.compare_and_set(UNSET, own)
    except (AccessDenied, LimitReached, StoreFull) as error:  # the app may still be able to run
        warn_once("global_keyprefix_not_checked", _VARIABLE, f"another app may share the queues: {error}")
        return
    if first != own:
        raise ValueError(
            f"global_keyprefix is {own!r}, but an app with the prefix {first!r} uses namespace "
            f"{namespace!r}. The raftcoord broker ignores the prefix, so the apps would take each other's "
            f"tasks. Give each app its own namespace, as in {SCHEME}host:7400/staging. If the other app is "
            f"gone, run: raftcoord --namespace {shlex.quote(namespace)} rm {_VARIABLE} --yes"
        )
