"""Fair queueing: decides whose request is served next when a replica has a backlog.

It has two levels: among tokens, and among the clients of each token. Clients without a token count as clients
of one token. On each level, the lowest *virtual finish time* goes next: the charges so far, plus the latest
charge as an estimate of the next. So cheap requests do not wait for a whole round of costly ones.

Invariants:
  1. The items of one client stay in order.
  2. Backlogged tokens get equal shares of the cost, and so do the backlogged clients of a token. Neither
     costlier requests nor more connections increase a token's share.
  3. A newcomer starts level with the token or client that was served last. It has no credit for its idle
     time, and waits for no backlog.
  4. A charge is remembered until the others have caught up, or the queue is empty. Otherwise a client that
     sends one costly request at a time would always be a newcomer.
  5. Serving a newcomer makes later newcomers start higher, so a stream of new clients starves no client.
"""

import heapq
from collections import deque
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

_T = TypeVar("_T")


class _Level(dict[Hashable, _T]):
    """The tokens, or one token's clients. Looking up a missing key adds it."""

    __slots__ = ("_arrivals", "_create", "_heap", "_served_cost")

    def __init__(self, create: Callable[[], _T]) -> None:
        self._create = create
        self._heap: list[tuple[float, int, float, Hashable]] = []  # finish time, tiebreaker, charges, key
        self._arrivals = 0
        self._served_cost = 0.0

    def __missing__(self, key: Hashable) -> _T:
        self._arrivals += 1
        heapq.heappush(self._heap, (self._served_cost, self._arrivals, self._served_cost, key))
        member = self[key] = self._create()
        return member

    def first(self) -> _T:
        """Return the member that goes next."""
        return self[self._heap[0][3]]

    def charge(self, cost: float) -> None:
        finish, _, total, key = self._heap[0]
        is_newcomer = finish == total
        self._served_cost = max(self._served_cost, total + cost / 4 if is_newcomer else total)  # invariant 5
        self._arrivals += 1
        heapq.heapreplace(self._heap, (total + 2 * cost, self._arrivals, total + cost, key))

    def drop_first(self) -> None:
        del self[heapq.heappop(self._heap)[3]]


class FairQueue(Generic[_T]):
    """Items by token and client. The consumer alternates between `next_items` and `charge`."""

    __slots__ = ("_tokens",)

    def __init__(self) -> None:
        self._tokens: _Level[_Level[deque[_T]]] = _Level(lambda: _Level(deque))

    def __repr__(self) -> str:
        return f"<FairQueue tokens={len(self._tokens)}>"

    def add(self, token: str, client: Hashable, item: _T) -> None:
        """Queue an item behind the client's other items."""
        self._tokens[token][client].append(item)

    def next_items(self) -> deque[_T] | None:
        """Return the next client's items, from which the caller removes some; None if the queue is empty."""
        while self._tokens:
            clients = self._tokens.first()
            while clients:
                if items := clients.first():
                    return items
                clients.drop_first()
            self._tokens.drop_first()
        return None

    def charge(self, cost: float) -> None:
        """Charge the client whose items `next_items` has returned, with no `add` in between."""
        self._tokens.first().charge(cost)
        self._tokens.charge(cost)
