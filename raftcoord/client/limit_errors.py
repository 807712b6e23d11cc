"""Explains the state machine's limit errors: the value of the limit, and what to do.

The state machine's own texts are replicated state, so they never change (`protocol/versions.py`).
`tests/unit/client/test_limit_errors.py` compares the numbers here with the state machine's constants.
"""

from typing import Final

_DETAILS: Final = {
    "too many sessions": "the cluster has reached its limit of 100,000; close clients, or share them",
    "too many unconfirmed sequences in this session": (
        "it has reached the limit of 100,000; make fewer concurrent calls"
    ),
    "too many objects of this kind": "the store has reached its limit of 10,000,000; delete unused objects",
    "too many waiters on this object": ("it has reached the limit of 10,000; retry later"),
    "too many calls wait for events, variables and topics": (
        "this token has reached its limit of 10,000 (5,000 for "
        "read-only tokens); the first 100 calls per object are always accepted; retry later"
    ),
    "too many locks, leases and claims in this session": (
        "it has reached the limit of 50,000, including waiting calls and ephemeral variables; release some, "
        "or use several clients"
    ),
    "too many calls wait for several queues": (
        "this call would exceed the limit of 12,000 slots per token, "
        "of which a call takes 4 plus 1 per queue; use fewer or smaller queue groups"
    ),
    "too many claims on this queue": "it has reached the limit of 100,000; acknowledge or requeue some",
    "too many keys that this queue takes once": (
        "it has reached the limit of 1,000,000 deduplication keys; use a shorter once_for"
    ),
    "these items do not fit into one answer; ask for fewer": "a response is limited to 8,323,072 bytes",
}


def explain_limit(text: str) -> str:
    """Append the limit and the remedy to a limit error of the state machine. Return other texts unchanged."""
    return f"{text}: {_DETAILS[text]}" if text in _DETAILS else text
