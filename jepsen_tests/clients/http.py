"""An HTTP client for the register, lock, queue and groups workloads.

It follows `docs/reference/openapi.json`, and shares no code with the gateway. Its handles have the methods of
the Python handles, so the workloads and checkers are the same for both kinds of client.

Invariants:
  1. The client discards `DROPPED_SHARE` of the responses unread. After a lost response, or an error with
     `"applied": "unknown"`, it sends the same request with the same `Idempotency-Key` to the next gateway.
     It never repeats a write to a group, which takes no key.
  2. `"applied": "no"` is a definite failure, unless an earlier attempt of the call may have taken effect. The
     checkers then verify that the call had no effect.
  3. A response that the API rules out raises `ContractViolated`, which makes the run INVALID.
  4. The client renews some leases before it ends them, a few of them until their first validity is over.
  5. It abandons `CANCELLED_SHARE` of its acquires and claims, and sends `wait/cancel`. `"cancelled": true` is
     a definite failure, unless a grant could have expired in the meantime.
"""

import asyncio
import contextlib
import itertools
import json
import os
import time
import uuid
from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import aiohttp

from jepsen_tests.clients.objects import ClientSession
from jepsen_tests.clients.worker import IS_RETRIED, Refused
from jepsen_tests.http_calls import ContractViolated
from jepsen_tests.settings import CALL_TIMEOUT_S, CLOCK_DRIFT_MAX, NO_IDEMPOTENCY_KEYS, Settings
from raftcoord import UNSET
from raftcoord.protocol.errors import NotApplied, OutcomeUnknown

DROPPED_SHARE: Final = 0.2
CANCELLED_SHARE: Final = 0.15
CANCEL_AFTER_S: Final = (0.001, 0.005, 0.02, 0.1)
RENEWED_SHARE: Final = 0.3
LONG_HOLD_SHARE: Final = 0.03  # of the renewed leases
ATTEMPT_TIMEOUT_S: Final = 25.0  # a gateway without a leader gives up sooner, and says what happened
RETRY_PAUSE_S: Final = 0.02
_CONFLICT: Final = 409
_LEASE_LOST: Final = 410
# The statuses that faults can cause. Any other is a bug, such as 400 for a valid request, or 500.
_FAULT_STATUSES: Final = frozenset({401, 403, 408, 429, 503, 504, 507})


class Response(NamedTuple):
    """The final response of a call.

    Attributes:
        sent_at: when the attempt that got this response was sent, on the monotonic clock.
        is_retry: whether an earlier attempt may have taken effect.
    """

    status: int
    body: dict[str, Any]
    sent_at: float
    is_retry: bool

    def failure(self) -> Exception:
        """Return the exception with which the worker records an error response (invariant 2)."""
        text = f"{self.status} {self.body['error']}: {self.body['message']}"
        return (
            NotApplied(text) if self.body["applied"] == "no" and not self.is_retry else OutcomeUnknown(text)
        )


class HttpObjects:
    """The `Objects` adapter for the HTTP API. All workers in the process share it.

    Args:
        gateways: the gateways' addresses.

    Attributes:
        trusts_validity: whether a lease lasts for its `valid_ms`. Revoking a token ends its leases early.
    """

    session = None  # each lease has a session of its own, which the API does not reveal

    def __init__(self, settings: Settings, gateways: Sequence[str], ttl_s: float, rng: Random) -> None:
        self.ttl_ms = _ms(ttl_s)
        self.trusts_validity = "tokens" not in settings.nemesis
        self.sends_keys = settings.variant != NO_IDEMPOTENCY_KEYS
        self._gateways, self.rng = gateways, rng
        self._http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ATTEMPT_TIMEOUT_S))

    async def make_handle(
        self, kind: str, *arguments: Any, needs: tuple[str, ...] = (), **options: Any
    ) -> Any:
        return _HANDLES[kind](self, *arguments, **options)

    async def invoke(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        return await method(*arguments, **options)

    async def get_attribute(self, handle: Any, attribute: str) -> Any:
        return getattr(handle, attribute)

    async def transact(self, function: Callable[[Any], Any]) -> Any:
        raise ValueError("the HTTP client has no transactions")

    def pipeline(self, timeout_s: float) -> Any:
        raise ValueError("the HTTP client has no pipelines")

    async def close(self) -> None:
        await self._http.close()

    def new_key(self) -> dict[str, str]:
        """Return the headers of a new call that needs an `Idempotency-Key` to be retried safely."""
        return _authorization() | ({"Idempotency-Key": str(uuid.uuid4())} if self.sends_keys else {})

    async def call(
        self,
        route: str,
        body: dict[str, Any],
        *,
        key: dict[str, str] | None = None,
        refusal: str = "",
        may_repeat: bool = True,
    ) -> Response:
        """Make a call, with retries (invariant 1). Return a 200, or the error whose code is `refusal`.

        Args:
            key: the result of `new_key`.
            refusal: may list several codes, separated by spaces.

        Raises:
            NotApplied: the call had no effect.
            OutcomeUnknown: the call may have taken effect.
        """
        # Retries keep the token, because removing a token also forgets its idempotency keys.
        headers = _authorization() if key is None else key
        deadline = time.monotonic() + body.get("wait_ms", 0) / 1000 + CALL_TIMEOUT_S
        is_retry, reason = False, ""
        for gateway in itertools.cycle(self.rng.sample(self._gateways, len(self._gateways))):
            sent_at = time.monotonic()
            IS_RETRIED.set(is_retry)
            try:
                status, content = await self._post(f"http://{gateway}/v1/{route}", body, headers)
            except aiohttp.ClientConnectorError:  # nothing was sent
                reason = f"cannot connect to {gateway}"
            except (aiohttp.ClientError, TimeoutError) as error:
                is_retry, reason = True, f"no response from {gateway}: {error!r}"
            else:
                response = Response(status, _parse(status, content, refusal), sent_at, is_retry)
                if status in (200, _CONFLICT, _LEASE_LOST):
                    return response
                if response.body["applied"] == "no":
                    raise response.failure()
                is_retry, reason = True, str(response.failure())
            if time.monotonic() > deadline or (is_retry and not may_repeat):
                break
            await asyncio.sleep(RETRY_PAUSE_S)
        raise OutcomeUnknown(reason) if is_retry else NotApplied(reason)

    async def _post(self, url: str, body: dict[str, Any], headers: dict[str, str]) -> tuple[int, bytes]:
        async with self._http.post(url, json=body, headers=headers) as response:
            content = await response.read()
        if self.rng.random() < DROPPED_SHARE:
            raise aiohttp.ServerDisconnectedError("the response was dropped")
        return response.status, content


def connect_to_gateways(
    settings: Settings, gateways: Sequence[str], ttl_s: float, rng: Random
) -> ClientSession:
    """Return an HTTP client whose leases have the TTL `ttl_s`."""
    objects = HttpObjects(settings, gateways, ttl_s, rng)
    return ClientSession(lambda: objects, objects.close)


def _authorization() -> dict[str, str]:
    """Return the header with the client's current token. A cluster on loopback needs none."""
    path = os.environ.get("RAFTCOORD_TOKEN_FILE")
    return {"Authorization": f"Bearer {Path(path).read_text(encoding='utf-8')}"} if path else {}


def _parse(status: int, content: bytes, refusal: str) -> dict[str, Any]:
    """Return a response's body, or raise ContractViolated (invariant 3)."""
    try:
        body: dict[str, Any] = json.loads(content)
        is_allowed = status == 200 or (
            body["applied"] in (("no",) if status == _CONFLICT else ("no", "unknown"))
            and isinstance(body["message"], str)
            and (body["error"] in refusal.split() or status in _FAULT_STATUSES)
        )
    except ValueError, KeyError, TypeError:
        is_allowed = False
    if not is_allowed:
        raise ContractViolated(f"unexpected response {status}: {content!r}")
    return body


def _ms(seconds: float) -> int:
    return round(seconds * 1000)


class _Lease:
    """A granted lock or claim."""

    def __init__(self, client: HttpObjects, grant: Response, *, trusts_validity: bool) -> None:
        self._client, self._text = client, grant.body["lease"]
        self._trusts_validity = trusts_validity
        self._extend(grant)

    def _extend(self, response: Response) -> None:
        valid_s = response.body["valid_ms"] / 1000 * (1 - CLOCK_DRIFT_MAX)
        self._valid_until = response.sent_at + valid_s if self._trusts_validity else 0.0

    async def _renew(self) -> bool:
        """Renew the lease, and return whether that worked."""
        try:
            response = await self._client.call("lease/renew", {"lease": self._text}, refusal="lease_lost")
        except NotApplied, OutcomeUnknown:
            return False
        if response.status == 200:
            self._extend(response)
        elif self.is_valid:
            raise ContractViolated(f"lease/renew lost a lease within its valid_ms: {response.body}")
        return response.status == 200

    async def _sometimes_renew(self) -> None:
        """Invariant 4. After a long hold, only the renewals can have kept the lease."""
        rng = self._client.rng
        if rng.random() < RENEWED_SHARE:
            held_until = self._valid_until if rng.random() < LONG_HOLD_SHARE else 0.0
            while await self._renew() and time.monotonic() < held_until:  # noqa: ASYNC110
                await asyncio.sleep(self._client.ttl_ms / 3000)

    @property
    def is_valid(self) -> bool:
        """Whether the gateway has promised that the lease lasts until now."""
        return time.monotonic() < self._valid_until

    async def end(self, route: str, *, remembers_retries: bool, **fields: Any) -> Response:
        """Call a route that ends the lease, and return a 200 or `lease_lost`.

        Args:
            remembers_retries: whether a retry gets the first response for as long as the lease is valid.
        """
        await self._sometimes_renew()
        refusal = "lease_lost conflict" if route == "claim/reject" else "lease_lost"
        response = await self._client.call(route, {"lease": self._text, **fields}, refusal=refusal)
        if response.status != 200 and self.is_valid and (remembers_retries or not response.is_retry):
            raise ContractViolated(f"{route} lost a lease within its valid_ms: {response.body}")
        return response


class _Handle:
    """A named object.

    Args:
        is_revocable: whether a time limit or a skip may end a claim's lease within its `valid_ms`.
    """

    def __init__(self, client: HttpObjects, name: str, *, is_revocable: bool = False) -> None:
        self._client, self._name, self._is_revocable = client, name, is_revocable
        self._trusts_validity = client.trusts_validity and not is_revocable

    def _lease_of(self, grant: Response) -> _Lease:
        return _Lease(self._client, grant, trusts_validity=self._trusts_validity)

    async def _read(self, route: str) -> dict[str, Any]:
        return (await self._client.call(route, {"name": self._name})).body

    async def _write(self, route: str, refusal: str = "", **fields: Any) -> Response:
        body = {"name": self._name, **fields}
        return await self._client.call(route, body, key=self._client.new_key(), refusal=refusal)

    async def _request_lease(self, route: str, refusal: str, wait_s: float) -> Response:
        client, key = self._client, self._client.new_key()
        body = {"name": self._name, "ttl_ms": client.ttl_ms, "wait_ms": _ms(wait_s)}
        is_abandoned = client.sends_keys and client.rng.random() < CANCELLED_SHARE
        lasts_until = time.monotonic() + client.ttl_ms / 1000 * (1 - CLOCK_DRIFT_MAX)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(client.rng.choice(CANCEL_AFTER_S) if is_abandoned else None):
                return await client.call(route, body, key=key, refusal=refusal)
        try:
            cancellation = (await client.call("wait/cancel", {"route": route, "request": body}, key=key)).body
            # A grant that came first is not undone. Repeating the call fetches it.
            grant = (
                None
                if cancellation["cancelled"]
                else await client.call(route, body, key=key, refusal=refusal)
            )
        except NotApplied as error:
            raise OutcomeUnknown(f"the call was abandoned: {error}") from None
        finally:
            IS_RETRIED.set(True)
        return _after_cancellation(
            cancellation, grant, self._trusts_validity and time.monotonic() < lasts_until
        )


def _after_cancellation(cancellation: dict[str, Any], grant: Response | None, is_in_time: bool) -> Response:
    """Return the grant that preceded a cancellation, or raise the call's outcome (invariant 5).

    Args:
        is_in_time: whether a grant of this call cannot have expired yet.
    """
    if grant is None:
        raise NotApplied("cancelled") if is_in_time else OutcomeUnknown("cancelled late")
    if is_in_time and (grant.status != 200 or grant.body["lease"] != cancellation.get("lease")):
        raise ContractViolated(f"wait/cancel returned {cancellation}, but the call {grant.body}")
    if grant.status != 200:
        raise OutcomeUnknown("the abandoned grant has expired")
    return grant


class _Variable(_Handle):
    async def get(self, timeout: float) -> Any:
        state = await self._read("variable/get")
        if not state["revision"]:
            raise Refused(f"{self._name} is not set")
        return state["value"]

    async def set(self, value: Any) -> None:
        await self._write("variable/set", value=value)

    async def add(self, delta: int) -> Any:
        return (await self._write("variable/add", delta=delta)).body["value"]

    async def compare_and_set(self, expected: Any, value: Any) -> bool:
        """A conflict is definite even on a retry, because the key makes it the first attempt's response."""
        condition = {"expected_revision": 0} if expected is UNSET else {"expected_value": expected}
        return (
            await self._write("variable/compare-and-set", "conflict", value=value, **condition)
        ).status == 200


class _Lock(_Handle):
    async def acquire(self, timeout: float) -> bool:
        response = await self._request_lease("lock/acquire", "held", timeout)
        if response.status == 200:
            self.fence, self._lease = response.body["fencing_token"], self._lease_of(response)
        return response.status == 200

    async def release(self) -> None:
        """Release the lock. Returning tells the checker that the lock was held until this call.

        A retry gets `lease_lost` whether an earlier attempt or the TTL has ended the lease. Within `valid_ms`
        it cannot be the TTL, so the release has succeeded, and the checker verifies that promise.
        """
        response = await self._lease.end("lease/release", remembers_retries=False)
        if response.status != 200 and not self._lease.is_valid:
            raise response.failure()


class _Queue(_Handle):
    """A queue without `get`, which the API leaves out because a lost response would lose the item.

    The options are not sent: the Python clients declare them on the same queue.
    """

    def __init__(
        self,
        client: HttpObjects,
        name: str,
        *,
        time_limit: float = 0.0,
        retry_delay: float | None = None,
        group_limit: int | None = None,
        deliveries_max: int | None = None,
        dead_letter: str | None = None,
    ) -> None:
        super().__init__(client, name, is_revocable=bool(time_limit or group_limit))

    async def put(
        self,
        value: Any,
        *,
        delay: float = 0.0,
        key: Any = None,
        once_for: float = 0.0,
        priority: int = 0,
        headers: dict[str, str] | None = None,
        group: str | None = None,
    ) -> bool:
        fields = {"value": value, "delay_ms": _ms(delay), "priority": priority, "headers": headers or {}}
        if group is not None:
            fields["group"] = group
        if key is not None:
            fields |= {"deduplication_key": str(key), "deduplication_window_ms": _ms(once_for)}
        return bool((await self._write("queue/put", **fields)).body["enqueued"])

    async def cancel(self, *, key: str) -> bool:
        return bool((await self._write("queue/cancel", deduplication_key=key)).body["cancelled"])

    async def skip(self, group: str) -> bool:
        return bool((await self._change_group("queue/skip", group))["skipped"])

    async def clear_group(self, group: str) -> int:
        return int((await self._change_group("queue/clear-group", group))["cleared"])

    async def _change_group(self, route: str, group: str) -> dict[str, Any]:
        body = {"name": self._name, "group": group}
        response = await self._client.call(route, body, refusal="conflict", may_repeat=False)
        if response.status != 200:  # no Python client has declared the dead-letter queue yet
            raise response.failure()
        return response.body

    async def qsize(self) -> int:
        return int((await self._read("queue/size"))["size"])

    def claim(self, timeout: float) -> _Claim:
        return _Claim(self._client, self._name, timeout, is_revocable=self._is_revocable)


class _Claim(_Handle):
    def __init__(self, client: HttpObjects, name: str, wait_s: float, *, is_revocable: bool) -> None:
        super().__init__(client, name, is_revocable=is_revocable)
        self._wait_s = wait_s

    def __await__(self) -> Generator[Any, None, _Claim]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> _Claim:
        response = await self._request_lease("queue/claim", "empty", self._wait_s)
        if response.status != 200:
            raise NotApplied("the queue is empty")
        self._lease, item = self._lease_of(response), response.body
        self.value, self.deliveries, self.headers = item["value"], item["deliveries"], item["headers"]
        self.fence, self.group = item["fencing_token"], item.get("group")
        self.id, self.enqueued_at = item.get("job_id"), item.get("enqueued_at_ms")
        return self

    async def ack(self) -> None:
        await self._settle("claim/ack")

    async def nack(self, delay: float) -> None:
        await self._settle("claim/nack", delay_ms=_ms(delay))

    async def snooze(self, delay: float) -> None:
        await self._settle("claim/snooze", delay_ms=_ms(delay))

    async def reject(self, reason: str) -> None:
        await self._settle("claim/reject", reason=reason)

    async def _settle(self, route: str, **fields: Any) -> None:
        response = await self._lease.end(route, remembers_retries=True, **fields)
        if response.status != 200:
            raise response.failure()


_HANDLES: Final[dict[str, type[_Handle]]] = {"Variable": _Variable, "Lock": _Lock, "Queue": _Queue}
