"""Hooks for `test_schemathesis.py`. schemathesis loads them in its own environment."""

import json
import os
import re
from urllib.request import ProxyHandler, Request, build_opener

import schemathesis
from schemathesis.openapi.checks import RejectedPositiveData

WAIT_MS = 2
WAIT_MS_MAX = 50_000
LEASE_LENGTH_MAX = 1024
WITH_DEAD_LETTERS = "hooks"  # a queue that the test has configured
WAITS_BY_DEFAULT = ("/v1/variable/watch", "/v1/prefix/watch")
CANCELLED_FIELDS = {  # the schema of `wait/cancel` does not describe the body that it repeats
    "semaphore/acquire": {"max_leases": 1},
    "queue/put": {"value": 1},
    "variable/set-ephemeral": {"value": 1},
    "rate-limit/acquire": {"limit": 1, "per_ms": 1},
}
# The only accepted disagreements: requests that the schema allows, and the gateway refuses with this message.
REFUSALS = (
    # JSON Schema counts characters. The limit counts bytes, and includes the namespace from the URL.
    r"name of \d+ bytes exceeds the limit",
    # JSON Schema cannot compare fields with each other, or add up the lengths of several lists.
    r"cost must not exceed limit",
    r"an object has more than one change",
    r"the transaction has \d+ (changes|conditions); the limit is",
    # These rules would need `oneOf` or `if`, which code generators turn into awkward types or ignore.
    r"give exactly one of `expected_revision` and `expected_value`",
    r"`deduplication_window_ms` needs a `deduplication_key`",
    r"give exactly one of `deduplication_key` and `id`",
    r"give `time_limit_ms`, `group_limit` or both",
    # Item ids and sessions are opaque.
    r"invalid item id",
    r"invalid `once`",
    # OpenAPI cannot make a header depend on the body.
    r"`keep_position` needs an Idempotency-Key header",
    r"a transaction with a `lease` takes an Idempotency-Key header",
    r"`once` (cannot be combined with|belongs to the transaction)",
    r"`wait/cancel` needs the Idempotency-Key header of the call to cancel, or else `once`",
)


def post(route, body):
    headers = {"Authorization": f"Bearer {os.environ['RAFTCOORD_TOKEN']}"}
    request = Request(f"{os.environ['GATEWAY_URL']}/v1/{route}", json.dumps(body).encode(), headers)
    with build_opener(ProxyHandler({})).open(request) as response:
        return json.load(response)


def real_lease(path):
    name = WITH_DEAD_LETTERS if path == "/v1/claim/reject" else os.urandom(8).hex()
    if path in ("/v1/lease/release", "/v1/election/announce"):
        return post("lock/acquire", {"name": name})["lease"]
    post("queue/put", {"name": name, "value": 1})
    return post("queue/claim", {"name": name})["lease"]


@schemathesis.hook
def before_call(context, case, kwargs):
    """Shorten waits, and replace made-up leases with real ones. Invalid fields stay invalid."""
    body = case.body
    if not isinstance(body, dict):
        return
    wait_ms = body.get("wait_ms", WAIT_MS_MAX if case.path in WAITS_BY_DEFAULT else 0)
    if type(wait_ms) in (int, float) and wait_ms % 1 == 0 and WAIT_MS < wait_ms <= WAIT_MS_MAX:
        body["wait_ms"] = WAIT_MS
    if case.path == "/v1/wait/cancel" and isinstance(body.get("request"), dict):
        body["request"] = {"name": "a", **CANCELLED_FIELDS.get(str(body.get("route")), {})}
    if case.path in ("/v1/queue/skip", "/v1/queue/requeue-group") and body.get("name") == "jobs":
        body["name"] = WITH_DEAD_LETTERS
    if isinstance(body.get("lease"), str) and 0 < len(body["lease"]) <= LEASE_LENGTH_MAX:
        body["lease"] = real_lease(case.path)


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Keep every failure, except for the refusals in `REFUSALS`."""
    if not isinstance(failure, RejectedPositiveData):
        return True
    return not any(re.match(refusal, response.json()["message"]) for refusal in REFUSALS)
