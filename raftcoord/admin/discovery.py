"""Finds the replicas of a cluster, and its leader, from a few addresses. All that operators do begins here.

Invariants:
  1. An address may stand for several replicas, such as the name of a service: each of them is asked.
  2. Silence proves nothing. If others are connected with a replica, it is asked once more, with patience.
  3. A request goes to the one cluster to which the given addresses lead (`clusters.py`). If there are two,
     nothing is done. A replica that is found later must say, on the same connection, that it belongs to it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple, TypeAlias

from raftcoord.admin.clusters import Cluster, Status, clusters_in, leader_in, leads, only_cluster
from raftcoord.admin.observer import (
    HELLO_WAIT_S,
    LOOK_S,
    ObserveError,
    ReplicaConnection,
    RequestRefused,
    observe,
    places_of,
)
from raftcoord.client.net.resolver import Place
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.authentication import Credential
from raftcoord.protocol.errors import Code, NotConnected, exception_for

Answer: TypeAlias = Status | ObserveError
TIMEOUT_S: Final = 10.0
_RETRY_S: Final = 0.1
_ROUNDS_MAX: Final = 4  # in which answers name members that were not known yet
_AT_ONCE_MAX: Final = 200
_AT_WORK_S: Final = 3.0  # whoever took longer to answer had begun to carry the request out
_NOWHERE: Final = Place("", "", "", 0)
_NOT_NOW: Final = frozenset({Code.NOT_LEADER, Code.BUSY, Code.SHUTTING_DOWN})


class Reached(NamedTuple):
    """A leader that has answered a request: the connection, the answer, and the cluster."""

    connection: ReplicaConnection
    answer: Any
    cluster: Cluster


class Finder:
    """Asks the replicas to which some addresses lead, and proves a token to each."""

    def __init__(self, addresses: Sequence[str], token: TokenSource) -> None:
        self.addresses, self.token = addresses, token

    def __repr__(self) -> str:
        return f"<Finder of {','.join(self.addresses)}>"

    def statuses(
        self,
        timeout_s: float = LOOK_S,
        is_enough: Callable[[Mapping[str, Status]], object] = lambda found: False,
    ) -> dict[str, Answer]:
        """Return what each replica answers, by the address at which it does, or by that which others know.

        Args:
            timeout_s: how long to wait for each step of an answer.
            is_enough: whether these answers are; else the members that they name are asked, too.
        """
        look = _Look(self.token.find())
        look.ask(self.addresses, timeout_s)
        has_patience = True
        for _ in range(_ROUNDS_MAX):
            if is_enough(statuses_in(look.by_address())):
                break
            named = {each: cluster for each, cluster in look.absent().items() if each not in look.places}
            if named:
                look.ask([*named], timeout_s, named)
            elif has_patience and look.ask_again(HELLO_WAIT_S):
                has_patience = False
            else:
                break
        return look.by_address()

    def ask_each(
        self, request: str, timeout_s: float = TIMEOUT_S, *, skips_silent: bool = False
    ) -> dict[str, Any]:
        """Make a request of each member, and return the answers by address.

        Raises:
            NotConnected: one did not answer, unless `skips_silent`.
            Rejected: one refused.
        """
        answers = {}
        for address, status in self.statuses(min(timeout_s, LOOK_S)).items():
            try:
                if isinstance(status, ObserveError):
                    raise status
                with ReplicaConnection(address, timeout_s, self.token.find()) as connection:
                    answers[address] = connection.ask(request, timeout_s=timeout_s)
            except RequestRefused as refusal:
                raise exception_for(refusal.code, str(refusal.payload)) from None
            except ObserveError as error:
                if not skips_silent:
                    raise NotConnected(str(error)) from None
        return answers

    def reach_leader(self, request: str, *arguments: Any, timeout_s: float = TIMEOUT_S) -> Reached:
        """Make a request of the leader, whichever replica that is. The caller closes the connection.

        Raises:
            NotConnected: no leader answered in time; the text says what each replica did.
            Rejected: the leader refused, or the addresses lead to several clusters; nothing was changed.
        """
        deadline = time.monotonic() + timeout_s
        search_until = min(deadline, time.monotonic() + TIMEOUT_S)  # a longer timeout is for the answer
        problems: dict[str, str] = {}
        tried: set[str] = set()
        untried: list[str] = []
        cluster: Cluster | None = None
        while (began := time.monotonic()) < search_until:
            if not untried:
                if tried:
                    time.sleep(_RETRY_S)
                cluster, untried, tried = self._aim(cluster, min(LOOK_S, deadline - began), problems)
                continue
            address = untried.pop(0)
            tried.add(address)
            assert cluster is not None
            try:
                return self._reach(address, cluster, request, arguments, deadline - began)
            except RequestRefused as refusal:
                if refusal.code not in _NOT_NOW:
                    raise exception_for(refusal.code, str(refusal.payload)) from None
                problems[address] = str(refusal)
                leader = refusal.payload if refusal.code == Code.NOT_LEADER else None
                if type(leader) is str and (place := _known_place(leader, cluster)) not in tried:
                    untried = [place, *(each for each in untried if each != place)]
            except ObserveError as error:
                problems[address] = str(error)
            if time.monotonic() - began > _AT_WORK_S:
                search_until = min(deadline, time.monotonic() + TIMEOUT_S)
        why = "; ".join(problems.values()) or "no answer"
        raise NotConnected(
            f"no leader within {min(timeout_s, TIMEOUT_S):g} s: {why}. "
            "`raftcoord status` shows what the replicas wait for"
        )

    def _reach(
        self, address: str, cluster: Cluster, request: str, arguments: Sequence[Any], timeout_s: float
    ) -> Reached:
        """Make a request of a replica if it belongs to the cluster. Raises ObserveError."""
        deadline = time.monotonic() + timeout_s
        connection = ReplicaConnection(address, timeout_s, self.token.find())
        try:
            status = connection.ask("status", timeout_s=min(HELLO_WAIT_S, deadline - time.monotonic()))
            if not cluster.has(address, status):
                raise _foreign(address)
            answer = connection.ask(
                request,
                *arguments,
                timeout_s=deadline - time.monotonic(),
                while_silent=lambda: self._check_leads(cluster, status["term"]),
            )
        except BaseException:
            connection.close()
            raise
        return Reached(connection, answer, cluster)

    def _check_leads(self, cluster: Cluster, term: int) -> None:
        """Raise ObserveError if there is a leader of a newer term: one that was cut off cannot tell."""
        answers = statuses_in(self.statuses(is_enough=lambda found: True))
        members = {each: status for each, status in answers.items() if cluster.has(each, status)}
        leader = leader_in(members)
        if leader is not None and members[leader]["term"] > term:
            raise ObserveError(f"it did not answer, and {leader} leads now")

    def _aim(
        self, cluster: Cluster | None, timeout_s: float, problems: dict[str, str]
    ) -> tuple[Cluster | None, list[str], set[str]]:
        """Return the cluster that is meant, where its members are, the leader first, and who is silent.

        Args:
            cluster: the one that was meant until now.
            problems: gets what is wrong with the others.
        """
        answers = self.statuses(timeout_s, leader_in)
        refusals = [each for each in answers.values() if isinstance(each, RequestRefused)]
        if len(refusals) == len(answers) and {each.code for each in refusals} == {Code.UNAUTHENTICATED}:
            raise exception_for(Code.UNAUTHENTICATED, str(refusals[0].payload))
        problems.update(
            (address, str(each)) for address, each in answers.items() if not isinstance(each, dict)
        )
        statuses = statuses_in(answers)
        silent = answers.keys() - statuses.keys()
        found = only_cluster({**(cluster.lasting if cluster else {}), **statuses})
        if found is None:
            problems.update((address, f"{address}: it belongs to no cluster yet") for address in statuses)
            return None, [], {*answers}
        members = [address for address in found.statuses if address in statuses]
        return found, sorted(members, key=lambda address: not leads(statuses[address])), silent


class _Look:
    """One look at all replicas.

    Attributes:
        places: those for which each address stands, the given addresses first.
        answers: of each place that was asked.
    """

    def __init__(self, credential: Credential | None) -> None:
        self._credential = credential
        self._clusters: Mapping[str, Cluster] = {}  # to which a replica must belong, by its address
        self.places: dict[str, list[Place]] = {}
        self.answers: dict[Place, Answer] = {}

    def __repr__(self) -> str:
        return f"<_Look at {sorted(self.places)}>"

    def ask(
        self, addresses: Sequence[str], timeout_s: float, clusters: Mapping[str, Cluster] | None = None
    ) -> None:
        """Ask all replicas at these addresses that were not asked yet.

        Args:
            clusters: to which one the replica at each address belongs, if that is known.
        """
        found = places_of(addresses)
        self.places |= found
        self._clusters = {**self._clusters, **(clusters or {})}
        new = {place: None for places in found.values() for place in places if place not in self.answers}
        self._ask([*new], timeout_s)

    def ask_again(self, timeout_s: float) -> bool:
        """Ask those who accept connections, and did not answer in time; return whether there are any.

        If replicas have answered, and none is connected with an absent one, nobody is asked (invariant 2).
        """
        statuses = self._statuses().values()
        answered = {status["id"] for status in statuses}
        peers = [peer for status in statuses for peer in status["peers"] if peer["id"] not in answered]
        slow = [
            place for place, each in self.answers.items() if isinstance(each, ObserveError) and each.is_slow
        ]
        if not slow or (statuses and not any(peer["connected"] for peer in peers)):
            return False
        self._ask(slow, timeout_s)
        return True

    def _ask(self, places: Sequence[Place], timeout_s: float) -> None:
        """Note the answers of all these places; a silent one does not delay the others."""
        if not places:
            return
        with ThreadPoolExecutor(min(len(places), _AT_ONCE_MAX)) as pool:
            answers = pool.map(lambda place: self._answer_of(place, timeout_s), places)
            self.answers |= dict(zip(places, answers, strict=True))

    def _answer_of(self, place: Place, timeout_s: float) -> Answer:
        if place.error is not None:
            why = getattr(place.error, "strerror", None) or place.error
            return ObserveError(f"{place.address}: its name cannot be looked up here: {why}")
        try:
            answer = observe(self._name(place), timeout_s, credential=self._credential)
        except ObserveError as error:
            return error
        cluster = self._clusters.get(place.address)
        return answer if cluster is None or cluster.has(place.name, answer) else _foreign(place.address)

    def _name(self, place: Place) -> str:
        """Return how to call a place: by its address, if that stands for no other one."""
        return place.address if len(self.places[place.address]) == 1 else place.name

    def absent(self) -> dict[str, Cluster]:
        """Return by which address the others know each member that has not answered, and its cluster."""
        found = {}
        for cluster in clusters_in(self._statuses()):
            answered = {status["id"] for status in cluster.statuses.values()}
            for status in cluster.statuses.values():
                for peer in status["peers"]:
                    if peer["client_address"] and peer["id"] not in answered:
                        found[peer["client_address"]] = cluster
        return found

    def _statuses(self) -> dict[str, Status]:
        return {place.name: each for place, each in self.answers.items() if isinstance(each, dict)}

    def by_address(self) -> dict[str, Answer]:
        """Return one answer for each replica."""
        errors = {place: each for place, each in self.answers.items() if isinstance(each, ObserveError)}
        # At the address of an absent member, a replica of another cluster may answer.
        absent = [each for each in self.absent() if errors.keys() >= {*self.places.get(each, [_NOWHERE])}]
        known = {place for address in absent for place in self.places[address]}
        found: dict[str, Answer] = {}
        strays: list[ObserveError] = []  # behind a name at which other replicas answer
        identities: set[str] = set()
        for address, places in self.places.items():
            if address in absent:
                found[address] = ObserveError(address)  # so that the order is that of the addresses
                continue
            here = {place: self.answers[place] for place in places if place not in known}
            known.update(places)
            silent = {place: errors[place] for place in here if place in errors}
            if statuses := {place: each for place, each in here.items() if isinstance(each, dict)}:
                found |= _by_identity(address, statuses, silent.values(), identities)
                strays += _alike(silent, statuses).values()
            elif silent:
                found |= _by_refusal(address, silent)
        unknown = [address for address in absent if any(place.error for place in self.places[address])]
        for address in absent:
            tried = [errors[place] for place in self.places[address]]
            if address in unknown:  # if there are as many strays, it is one of these
                tried = strays if len(unknown) == len(strays) else [*tried, *strays]
            found[address] = _as_one(tried)
        return found


def statuses_in(answers: Mapping[str, Answer]) -> dict[str, Status]:
    """Return only the answers of replicas that have told their status."""
    return {address: answer for address, answer in answers.items() if isinstance(answer, dict)}


def _foreign(address: str) -> ObserveError:
    return ObserveError(f"{address}: a replica of another cluster has this address now")


def _known_place(leader: str, cluster: Cluster) -> str:
    """Return where the replica has answered that others know by this address: here, that may be unknown."""
    statuses = cluster.statuses
    peers = (peer for status in statuses.values() for peer in status["peers"])
    identifier = next((peer["id"] for peer in peers if peer["client_address"] == leader), None)
    return next((each for each, status in statuses.items() if status["id"] == identifier), leader)


def _by_identity(
    address: str, answers: Mapping[Place, Status], errors: Iterable[ObserveError], identities: set[str]
) -> dict[str, Answer]:
    """Return the answers of the replicas at an address that are not among these yet: each once.

    If one answers, and nobody listens at the other places, the address leads to it.
    """
    found = {}
    for place, status in answers.items():
        if not status["identity"] or status["identity"] not in identities:
            identities.add(status["identity"])
            found[place] = status
    is_only = len(found) == 1 and all(error.is_closed for error in errors)
    return {address if is_only else place.name: status for place, status in found.items()}


def _by_refusal(address: str, errors: Mapping[Place, ObserveError]) -> dict[str, Answer]:
    """Return who refuses at an address, each apart, or that nobody answers there."""
    refusals = {place: error for place, error in errors.items() if isinstance(error, RequestRefused)}
    if not refusals:
        return {address: _as_one([*errors.values()])}
    shown = _alike(errors, refusals)
    return {address if len(shown) == 1 else place.name: error for place, error in shown.items()}


def _alike(errors: Mapping[Place, ObserveError], answered: Iterable[Place]) -> dict[Place, ObserveError]:
    """Return the errors of places with the version of IP at which others have answered.

    A replica may listen at one of its addresses only.
    """
    versions = {":" in place.host for place in answered}
    return {place: error for place, error in errors.items() if (":" in place.host) in versions}


def _as_one(errors: Collection[ObserveError]) -> ObserveError:
    first, *others = errors
    if not others:
        return first
    whole = ObserveError("; ".join(map(str, (first, *others))))
    whole.is_slow = any(each.is_slow for each in (first, *others))
    whole.is_closed = all(each.is_closed for each in (first, *others))
    return whole
