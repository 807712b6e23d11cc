"""The OpenAPI document is complete, and stays compatible with the clients generated from the latest release.

That release's document is in `tests/compatibility/interfaces`.
"""

import json
import math
from pathlib import Path

import pytest

from jepsen_tests.releases import LATEST
from raftcoord.http_api.decoding import decode_call
from raftcoord.http_api.leases import Lease, LeaseKind, idempotency_nonce, parse_lease
from raftcoord.http_api.openapi import document, document_text
from raftcoord.http_api.routes import ROUTES
from raftcoord.http_api.routes.locks import LockAcquire
from raftcoord.http_api.routes.topics import TopicPublish
from raftcoord.http_api.routes.variables import VariableSet
from tests.compatibility.release_records import is_accepted, read_interface

LOWER_BOUNDS = ("minimum", "minLength", "minItems")
UPPER_BOUNDS = ("maximum", "maxLength", "maxItems")
ANY_TYPE = ["array", "boolean", "integer", "null", "number", "object", "string"]


def contract_of(spec):
    """Flatten a document to {place: properties}, with a place for each route, parameter and field."""
    found = {}

    def resolved(part):
        if "$ref" not in part:
            return part
        _, _, section, name = part["$ref"].split("/")
        return {"name": name, **spec["components"][section][name]}

    def walk(place, schema, is_required):
        schema = resolved(schema)
        options = [resolved(option) for option in schema.get("anyOf", [schema])]
        types = {kind for option in options for kind in ([option["type"]] if "type" in option else ANY_TYPE)}
        facts = {
            "required": is_required,
            "types": sorted(types | {"integer"} if "number" in types else types),
        }
        for option in (schema, *options):
            facts |= {
                key: option[key]
                for key in ("name", "enum", "pattern", *LOWER_BOUNDS, *UPPER_BOUNDS)
                if key in option
            }
            for name, field in option.get("properties", {}).items():
                walk(f"{place}.{name}", field, name in option["required"])
            for key in ("items", "additionalProperties"):
                if isinstance(option.get(key), dict):
                    walk(f"{place}[]", option[key], False)
        if default := schema.get("description", "").partition(" Default: ")[2]:
            facts["default"] = default
        found[place] = facts

    for path, methods in spec["paths"].items():
        for method, operation in methods.items():
            route = f"{method} {path}"
            found[route] = {"name": operation["operationId"]}
            for parameter in map(resolved, operation["parameters"]):
                place = f"{route} request.{parameter['in']}:{parameter['name']}"
                walk(place, parameter["schema"], parameter.get("required", False))
            walk(f"{route} request", operation["requestBody"]["content"]["application/json"]["schema"], True)
            walk(
                f"{route} response",
                operation["responses"]["200"]["content"]["application/json"]["schema"],
                True,
            )
    walk("error response", {"$ref": "#/components/schemas/Error"}, True)
    return found


def accepts_all_of(wide, narrow):
    """Whether everything that is valid for `narrow` is valid for `wide`."""
    return (
        set(wide["types"]) >= set(narrow["types"])
        and all(wide.get(key, -math.inf) <= narrow.get(key, -math.inf) for key in LOWER_BOUNDS)
        and all(wide.get(key, math.inf) >= narrow.get(key, math.inf) for key in UPPER_BOUNDS)
        and wide.get("pattern") in (None, narrow.get("pattern"))
        and ("enum" not in wide or set(wide["enum"]) >= set(narrow.get("enum", [None])))
        and (narrow["required"] or not wide["required"])
    )


def incompatibilities(old, new):
    for place, before in old.items():
        after = new.get(place)
        if after is None:
            yield f"removed: {place}"
        elif any(before.get(key) != after.get(key) for key in ("name", "default")):
            yield f"other name or default: {place}"
        elif " request" in place and not accepts_all_of(after, before):
            yield f"accepts less: {place}"
        elif " response" in place and not accepts_all_of(before, after):
            yield f"returns more: {place}"
    for place in new.keys() - old.keys():
        if " request." in place and new[place]["required"] and place.rpartition(".")[0] in old:
            yield f"newly required: {place}"


def test_openapi_document_is_backward_compatible_with_latest_release():
    found = incompatibilities(contract_of(read_interface("openapi")), contract_of(document()))
    assert not [line for line in found if not is_accepted(LATEST, line, None)]


def changed(path, value):
    """Return the document with `value` at a path of keys, or without the key if `value` is `...`."""
    spec = json.loads(document_text())
    *keys, last = path.split()
    part = spec if keys[0] in spec else spec["components"]["schemas"]
    for key in keys:
        part = part[key]
    if value is ...:
        del part[last]
    else:
        part[last] = value
    return spec


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        ("paths /v1/queue/size", ..., "removed: post /v1/queue/size"),
        ("paths /v1/queue/size post operationId", "size", "other name"),
        ("paths /v1/queue/size post parameters", [], "removed: post /v1/queue/size request.query:namespace"),
        ("components parameters IdempotencyKey required", True, "accepts less"),
        ("LockAcquire properties shared", ..., "removed: post /v1/lock/acquire request.shared"),
        ("Claim properties deliveries", ..., "removed: post /v1/queue/claim response.deliveries"),
        ("Condition properties revision", ..., "removed: post /v1/transaction request.conditions[].revision"),
        ("Error properties applied", ..., "removed: error response.applied"),
        ("LockAcquire required", ["name", "ttl_ms"], "accepts less"),
        ("VariableAdd properties delta type", "integer", "accepts less"),
        ("VariableSet properties value type", "string", "accepts less"),
        ("PrefixList properties after anyOf", [{"type": "string"}], "accepts less"),
        ("LockAcquire properties wait_ms maximum", 1000, "accepts less"),
        ("LockAcquire properties ttl_ms minimum", 5000, "accepts less"),
        ("LockAcquire properties name maxLength", 64, "accepts less"),
        ("LockAcquire properties holder pattern", "^[a-z]+$", "accepts less"),
        ("LockAcquire properties holder enum", ["http"], "accepts less"),
        ("LockAcquire properties ttl_ms description", "TTL. Default: 1000.", "other name or default"),
        ("Grant properties fencing_token type", "string", "returns more"),
        ("Grant required", ["lease"], "returns more"),
        ("Error properties applied enum", ["no", "unknown", "yes"], "returns more"),
    ],
)
def test_openapi_compatibility_check_detects_each_breaking_change(path, value, message):
    found = list(incompatibilities(contract_of(document()), contract_of(changed(path, value))))
    assert any(each.startswith(message) for each in found), found


def test_openapi_compatibility_check_detects_new_required_field():
    spec = changed("QueueSize properties shard", {"type": "integer"})
    assert not list(incompatibilities(contract_of(document()), contract_of(spec)))
    spec["components"]["schemas"]["QueueSize"]["required"].append("shard")
    found = list(incompatibilities(contract_of(document()), contract_of(spec)))
    assert found == ["newly required: post /v1/queue/size request.shard"]


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("Grant properties holder", {"type": "string"}),
        ("LockAcquire properties wait_ms maximum", 100_000),
        ("SemaphoreAcquire required", ["name"]),
        ("paths /v1/queue/size post summary", "Other words"),
    ],
)
def test_openapi_compatibility_check_allows_compatible_changes(path, value):
    assert not list(incompatibilities(contract_of(document()), contract_of(changed(path, value))))


def test_committed_openapi_document_is_up_to_date():
    assert (Path(__file__).parents[2] / "docs/reference/openapi.json").read_text("utf-8") == document_text()


def test_openapi_routes_have_unique_id_summary_and_valid_example():
    operations = [methods["post"] for methods in document()["paths"].values()]
    for key in ("operationId", "summary"):
        assert len({operation[key] for operation in operations}) == len(ROUTES)
    for route in ROUTES:
        decode_call(route, json.dumps(route.example).encode())


def test_lease_and_idempotency_key_encodings_are_stable_across_releases():
    lease = Lease(LeaseKind.LOCK, "cluster", 7, bytes(range(16)), 8, b"\xa1a")
    assert lease.text == "lgGnY2x1c3RlcgfEEAABAgMEBQYHCAkKCwwNDg8IxAKhYQ"
    assert parse_lease(lease.text) == lease

    def nonce(route, body):
        return idempotency_nonce("worker", None, "key", route.path, decode_call(route, body)).hex()

    assert nonce(LockAcquire, b'{"name": "a"}') == "bf7da51137dddf404f25c0dd5a07f511"
    same = b'{"wait_ms": 5, "keep_position": true, "ttl_ms": 30000, "holder": "http", "name": "a"}'
    assert nonce(LockAcquire, same) == nonce(LockAcquire, b'{"name": "a"}')
    ordered, reordered = (
        b'{"name": "a", "value": {"x": 1, "y": 2}}',
        b'{"value": {"y": 2, "x": 1}, "name": "a"}',
    )
    assert nonce(VariableSet, ordered) == nonce(VariableSet, reordered)
    for limits, expected in (
        ((), "7430a5d2e331c57809e9099ec2a3c217"),
        ((10_000, 2**26, 0), "7430a5d2e331c57809e9099ec2a3c217"),
        ((5, None, 0), "859154771ea1f327b601af5f07f57e4d"),
    ):
        given = dict(zip(("retention_count", "retention_bytes", "retention_age_ms"), limits, strict=False))
        assert nonce(TopicPublish, json.dumps({"name": "a", "value": 1, **given}).encode()) == expected
