"""Transcript notation: each command is on its own line, followed by the state machine's output.

    s1 open                        open a session, labeled s1 in this file
    s1#2 queue get q 1 wait        session s1, sequence number 2
    s1#3 [1,2] confirm             with an `acked` field (an int or a list; default 0)
    expire s1 s2                   the leader expires sessions
    query variable get x           a read that bypasses the log
    names s1 s2                    read the client names
    time +500                      advance the time; the leader proposes an empty batch
    pause +500                     advance the time before the next command
    due                            show the next deadline
    restored                       replace the machine with one restored from its snapshot
    upgrade 8                      raise the cluster version, which starts at 1 (default: to 3)
    counts                         show all nonzero counts

Indented lines are output. `OK 3` is the result, `=> s2#1 OK 3` is a wait that the command completed, `ended
s1` is a session that ended, and `OK: CANCELLED` is the state in which a cancel found its target. Lines that
start with # are comments. Values are JSON without spaces. Commands are 1 ms apart. A queue value
with a stamp is shown as "job 7: VALUE".
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, get_type_hints

import msgspec

from raftcoord.machine import Applied, Machine
from raftcoord.objects.barrier import operations as barrier
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.limit import operations as limit
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.queue.options import OptionMap, as_timed_options
from raftcoord.objects.queue.stamps import id_in, unstamped
from raftcoord.objects.schedule import operations as schedule
from raftcoord.objects.store import operations as store
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol import sessions
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Blob, Blobs, Key, Name, Operation, WaitOperation, name_of
from raftcoord.protocol.requests import Command
from raftcoord.protocol.values import pack_name, pack_value, unpack_value
from raftcoord.protocol.versions import THIS_RELEASE
from tests.support.machine_harness import apply_beside_snapshot

_INDENT = "    "
_TTL_MS = 10_000
_FLAGS = {
    **dict.fromkeys(("wait", "shared", "ephemeral", "true"), True),
    **dict.fromkeys(("now", "exclusive", "lasting", "goes", "false"), False),
}

_QUEUE_OPTIONS = {
    "max": "maxsize",
    "retry": "retry_delay_ms",
    "deliveries": "deliveries_max",
    "unused": "unused_ttl_ms",
}

Show = Callable[[Any], Any]  # formats a result for the transcript


def _plain(payload: Any) -> Any:
    if type(payload) is bytes:
        value = unpack_value(unstamped(payload))
        return value if (job_id := id_in(payload)) is None else f"job {job_id}: {value}"
    if type(payload) is dict:
        return {key: _plain(part) for key, part in payload.items()}
    return [_plain(item) for item in payload] if isinstance(payload, list | tuple) else payload


# Lock, RWLock and MultiLock share one lock table. Transcripts show the requests and reads of each class.


def _lock_status(status: Any) -> Any:
    return status and [*status[1][0], status[2]]


def _multilock_status(status: Any) -> Any:
    return status and status[1][0]


def _rwlock_status(status: Any) -> Any:
    if status is None:
        return None
    shared, holders, waiting = status
    fences = [fence for _, fence in holders]
    return [None, fences, waiting] if shared else [fences[0], [], waiting]


def _acquire_one(name: str, *words: str) -> lock.Acquire:
    return lock.Acquire([pack_name(name)], **{_kind_of_flag(word): _FLAGS[word] for word in words})


def _kind_of_flag(word: str) -> str:
    return "wait" if word in ("wait", "now") else "shared"


def _release_one(_name: str, fence: str) -> lock.Release:
    return lock.Release(int(fence))


def _queue_options(words: Sequence[str]) -> queue.Options | None:
    """Parse max=3 (items), retry=100, unused=100 (ms), deliveries=2, dead=NAME and yields (no conflicts)."""
    given = dict(word.partition("=")[::2] for word in words)
    if not given:
        return None
    dead = given.pop("dead", None)
    return (queue.TimedOptions if "unused" in given else queue.Options)(
        dead_letters=None if dead is None else pack_name(dead),
        yields=given.pop("yields", None) is not None,
        **{_QUEUE_OPTIONS[word]: int(number) for word, number in given.items()},
    )


def _put(name: str, values: str, *words: str) -> queue.Put:
    """Parse a put. After the values come delay=100, key=NAME, labels, queue options, and wait or now.

    Labels are priority=9, once=100 and ttl=100 (milliseconds), headers=TEXT and group=TEXT.
    """
    *others, wait = words
    given = {word.partition("=")[0]: word.partition("=")[2] for word in others}
    delay_ms, key = int(given.pop("delay", "0")), given.pop("key", None)
    priority, once_for_ms = int(given.pop("priority", "0")), int(given.pop("once", "0"))
    ttl_ms = int(given.pop("ttl", "0"))
    headers = pack_value(given.pop("headers")) if "headers" in given else None
    group = given.pop("group", None)
    options = _queue_options([word for word in others if word.partition("=")[0] in given])
    packed_key = None if key is None else pack_name(key)
    fields = pack_name(name), _values(values), options, delay_ms, packed_key
    if group is not None:
        labels = delay_ms, packed_key, priority, once_for_ms, pack_value({queue.GROUP_HEADER: group}), ttl_ms
        return queue.PutMapped(*fields[:2], OptionMap(has_group=True), *labels, wait=_FLAGS[wait])
    if ttl_ms or "unused" in given:
        labels = delay_ms, packed_key, priority, once_for_ms, headers, ttl_ms
        return queue.PutTimed(*fields[:2], as_timed_options(options), *labels, wait=_FLAGS[wait])
    if priority or once_for_ms or headers:
        return queue.PutLabelled(*fields, priority, once_for_ms, headers, wait=_FLAGS[wait])
    return queue.Put(*fields, wait=_FLAGS[wait])


def _get(name: str, count: str, *words: str) -> queue.Get:
    *options, wait = words
    return queue.Get(pack_name(name), _number(count), _queue_options(options), wait=_FLAGS[wait])


def _claim(name: str, *words: str) -> queue.Claim:
    *options, wait = words
    return queue.Claim(pack_name(name), _queue_options(options), wait=_FLAGS[wait])


def _claim_labelled(name: str, *words: str) -> queue.Claim:
    claim = _claim(name, *words)
    return queue.ClaimLabelled(claim.name, claim.options, wait=claim.wait)


def _claim_many(names: str, count: str, wait: str) -> queue.ClaimMany:
    return queue.ClaimMany(list(map(pack_name, names.split(","))), _number(count), [], wait=_FLAGS[wait])


def _claim_runs(names: str, count: str, wait: str) -> queue.ClaimRuns:
    return queue.ClaimRuns(list(map(pack_name, names.split(","))), _number(count), [], wait=_FLAGS[wait])


def _runs(runs: Any) -> Any:
    """Show only the cause of each failure."""
    return [
        run | {"failures": [failure and failure[0] for failure in run["failures"]]}
        if "failures" in run
        else run
        for run in runs
    ]


def _items_stamped(name: str, *words: str) -> queue.ItemsStamped:
    """Parse a listing, optionally followed by group=TEXT, job=7 and count."""
    given = dict(word.partition("=")[::2] for word in words)
    job_id = int(given["job"]) if "job" in given else None
    only = queue.ItemFilter(given.get("group", "").encode() or None, job_id, "count" in given)
    return queue.ItemsStamped(pack_name(name), queue.PAGE_ITEMS_MAX, only=only)


def _skip_job(name: str, group: str, job: str) -> queue.SkipJob:
    return queue.SkipJob(pack_name(name), queue.SkipJobStep(group.encode(), job_id=_number(job)))


def _nack(name: str, fence: str, *delay: str) -> queue.Nack:
    """Parse a nack, optionally followed by delay=100."""
    return queue.Nack(pack_name(name), int(fence), *map(_number, delay))


def _skip(name: str, group: str, *words: str) -> queue.SkipItem:
    """Parse a skip, optionally followed by id=2.0.0.0 and drop."""
    places = [queue.Place(*map(int, word[3:].split("."))) for word in words if word.startswith("id=")]
    step = queue.SkipStep(group.encode(), item=next(iter(places), None), drops="drop" in words)
    return queue.SkipItem(pack_name(name), step)


def _move_group(name: str, target: str, group: str) -> queue.MoveGroup:
    return queue.MoveGroup(pack_name(name), pack_name(target), 1000, queue.GroupStep(group.encode()))


def _configure(name: str, *options: str) -> queue.Configure:
    return queue.Configure(pack_name(name), _queue_options(options) or queue.Options())


def _publish(name: str, keep: str, values: str) -> topic.Publish:
    """Parse a publish. Retention is keep=100,1000 (messages, bytes) or keep=100,1000,500 (age in ms)."""
    count_max, bytes_max, *age_ms_max = (int(number) for number in keep.removeprefix("keep=").split(","))
    return topic.Publish(pack_name(name), count_max, bytes_max, sum(age_ms_max), _values(values))


def _list(*words: str) -> store.List:
    """Parse a list request. Options: prefix=a/, after=NAME, kind=locks, max=3 (names), values."""
    given = dict(word.partition("=")[::2] for word in words)
    after = given.get("after")
    return store.List(
        None,
        given.get("prefix", ""),
        None if after is None else pack_name(after),
        given.get("kind", ""),
        int(given.get("max", 1000)),
        "values" in given,
    )


def _definition(name: str, every: str) -> schedule.Definition:
    """Return a schedule that puts into the queue "due" at an interval such as every=1000 (milliseconds)."""
    packed = pack_name(name)
    return schedule.Definition(pack_name("due"), every.replace("=", " "), schedule.ALL, packed, packed)


_OTHER_WORDS: dict[str, tuple[Callable[..., Operation[Any]], Show]] = {
    "lock acquire": (_acquire_one, lambda grant: grant[0]),
    "lock release": (_release_one, _plain),
    "lock status": (lambda name: lock.Status(pack_name(name)), _lock_status),
    "rwlock acquire": (_acquire_one, lambda grant: grant[0]),
    "rwlock release": (_release_one, _plain),
    "rwlock status": (lambda name: lock.Status(pack_name(name)), _rwlock_status),
    "multilock acquire": (
        lambda names, count, wait: lock.Acquire(
            [pack_name(name) for name in names.split(",")], _number(count), wait=_FLAGS[wait]
        ),
        _plain,
    ),
    "multilock release": (lambda fence: lock.Release(int(fence)), _plain),
    "multilock status": (lambda name: lock.Status(pack_name(name)), _multilock_status),
    "queue put": (_put, _plain),
    "queue get": (_get, _plain),
    "queue claim": (_claim, _plain),
    "queue claim_labelled": (_claim_labelled, _plain),
    "queue claim_many": (_claim_many, _plain),
    "queue claim_runs": (_claim_runs, _runs),
    "queue claim_stamped": (
        lambda name, wait: queue.ClaimStamped(pack_name(name), wait=_FLAGS[wait]),
        _runs,
    ),
    "queue ack_many": (lambda name, *fences: queue.AckMany(pack_name(name), [*map(int, fences)]), _plain),
    "queue items_stamped": (
        _items_stamped,
        lambda page: [page["count"], [item[0] for item in page["items"]]],
    ),
    "queue claims_stamped": (
        lambda name: queue.ClaimsStamped(pack_name(name), queue.PAGE_ITEMS_MAX),
        lambda page: [[claim.fence, claim.item.value] for claim in page[1]],
    ),
    "queue skip_job": (_skip_job, _plain),
    "queue nack": (_nack, _plain),
    "queue held_claims": (
        lambda name, *fences: queue.HeldClaims(pack_name(name), [*map(int, fences)]),
        _plain,
    ),
    "queue skip": (_skip, _plain),
    "queue move_group": (_move_group, _plain),
    "queue configure": (_configure, _plain),
    "limit take_mapped": (lambda *words: _made(limit.TakeMapped, words), _plain),
    "limit give_back_mapped": (lambda *words: _made(limit.GiveBackMapped, words), _plain),
    "limit until_mapped": (lambda *words: _made(limit.UntilMapped, words), _plain),
    "topic read_first": (lambda *words: _made(topic.ReadFirst, words), _plain),
    "topic publish": (_publish, _plain),
    "variable set_with": (lambda *words: _made(variable.Set, words), _plain),
    "variable compare_and_set": (lambda *words: _made(variable.CompareAndSet, words), _plain),
    "variable update": (lambda *words: _made(variable.Update, words), _plain),
    "store list": (_list, _plain),
    "schedule keep": (lambda name, every: schedule.Keep(pack_name(name), _definition(name, every)), _plain),
    "schedule run": (lambda name, every: schedule.Run(pack_name(name), _definition(name, every)), _plain),
    "close": (sessions.CloseSession, _plain),
}


def _number(word: str) -> int:
    """Parse 3, max=3 or all."""
    return -1 if word == "all" else int(word.rpartition("=")[2])


def _values(word: str) -> list[bytes]:
    return [pack_value(value) for value in json.loads(word)]


def _field(word: str, kind: Any) -> Any:
    """Parse a word as a field of the given type."""
    if kind is bool:
        return _FLAGS[word]
    if kind == Name:
        return pack_name(word)
    if kind is queue.GroupStep:
        return queue.GroupStep(word.encode())
    if kind is queue.Reason:
        return queue.Reason(message=word.encode())
    if kind is limit.BucketOptions:  # period=1000
        return kind(_number(word))
    if kind == Blobs:
        return _values(word)
    if kind in (Blob, Key):
        return pack_value(json.loads(word))
    if kind == variable.Condition:  # unset, @7 (at revision 7), or a value
        return None if word == "unset" else int(word[1:]) if word[0] == "@" else _field(word, Blob)
    return _number(word)


def _made(operation: type[Operation[Any]], words: Sequence[str]) -> Operation[Any]:
    """Build an operation from one word per field. Trailing fields other than `wait` are optional."""
    fields = msgspec.structs.fields(operation)
    hints = get_type_hints(operation, include_extras=True)
    if issubclass(operation, WaitOperation):
        *words, wait = words
        fields = (fields[-1], *fields[:-1])
        words = (wait, *words)
    return operation(**{field.name: _field(word, hints[field.name]) for field, word in zip(fields, words)})  # noqa: B905


_BY_NAME = {name_of(one): one for one in Machine(KINDS).requests if "label" in vars(one)}


def _operation(words: Sequence[str]) -> tuple[Operation[Any], Show]:
    """Return a command's operation and the formatter for its result."""
    for length in (2, 1):
        name = " ".join(words[:length])
        if name in _OTHER_WORDS:
            make, show = _OTHER_WORDS[name]
            return make(*words[length:]), show
        operation = _BY_NAME.get(name.replace(" ", "_") if length == 2 else f"session_{name}")
        if operation is not None:
            return _made(operation, words[length:]), _plain
    raise AssertionError(f"unknown command {words}")


def _answer(code: int, payload: Any, show: Show = _plain) -> str:
    shown = _plain(show(payload) if code == Code.OK else payload)
    return Code(code).name + ("" if shown is None else " " + json.dumps(shown))


class Player:
    """Plays one transcript on one machine.

    Args:
        restore_always: restore the machine from its snapshot before every command. The output must not
            change.
    """

    def __init__(self, *, restore_always: bool) -> None:
        self.machine = Machine(KINDS)
        self.restore_always = restore_always
        self.ids: dict[str, int] = {}
        self.now_ms = 0
        self._shows: dict[tuple[int, int], Show] = {}  # by session and sequence number

    def play(self, text: str) -> str:
        """Return the transcript with the actual output of its commands."""
        lines: list[str] = []
        for line in text.splitlines():
            if line.startswith(_INDENT):
                continue
            lines.append(line)
            if line and not line.startswith("#"):
                lines += [_INDENT + output for output in self._run(line)]
        return "\n".join(lines) + "\n"

    def _restore(self) -> None:
        chunks = list(self.machine.begin_snapshot())
        self.machine = Machine(KINDS)
        self.machine.restore(chunks)
        assert b"".join(self.machine.begin_snapshot()) == b"".join(chunks)

    def _run(self, line: str) -> list[str]:
        if self.restore_always:
            self._restore()
        words = line.split()
        if words[0] == "restored":
            self._restore()
            return []
        if words[0] == "counts":
            return [f"{name} {count}" for name, count in sorted(self.machine.counts().items()) if count]
        if words[0] == "query":
            operation, show = _operation(words[1:])
            result = self.machine.query(operation)
            return ["must wait in the log" if result is None else _answer(*result, show)]
        if words[0] == "names":
            ids = [self.ids.get(label, 0) for label in words[1:]]
            return [_answer(*self.machine.query(sessions.ClientNames(ids)) or ())]
        if words[0] == "due":
            deadline_ms = self.machine.next_deadline_ms()
            return ["never" if deadline_ms is None else f"in {deadline_ms - self.now_ms} ms"]
        if words[0] == "pause":
            self.now_ms += int(words[1])
            return []
        if words[0] == "time":
            self.now_ms += int(words[1]) - 1
            return self._apply()
        if words[0] == "upgrade":
            version = int(words[1]) if words[1:] else 3
            return self._apply(
                Command(0, 0, 0, RaiseVersion(version, THIS_RELEASE.first_releases[version - 1]))
            )
        if words[0] == "expire":
            ids = [self.ids[label] for label in words[1:]]
            return self._apply(Command(0, 0, 0, sessions.ExpireSessions(ids)))
        if words[1:2] == ["open"]:
            return self._open(words[0])
        label, sequence = words[0].split("#")
        acked = json.loads(words.pop(1)) if words[1][0] in "[0123456789" else 0
        session, operation, show = self.ids[label], *_operation(words[1:])
        self._shows.setdefault((session, int(sequence)), show)
        return self._apply(Command(session, int(sequence), acked, operation))

    def _open(self, label: str) -> list[str]:
        nonce = label.encode().ljust(16, b".")
        self.now_ms += 1
        command = Command(0, 0, 0, sessions.OpenSession(nonce, _TTL_MS, label))
        [(code, payload)] = self._play_batch(command).results
        known = self.ids.get(label)
        self.ids[label] = payload
        return [Code(code).name + (" the same session" if known == payload else "")]

    def _play_batch(self, *commands: Command[Any]) -> Applied:
        return apply_beside_snapshot(self.machine, self.now_ms, *commands)

    def _apply(self, *commands: Command[Any]) -> list[str]:
        self.now_ms += 1
        applied = self._play_batch(*commands)
        labels = {session_id: label for label, session_id in self.ids.items()}
        output = [
            self._shown(command, *result) for command, result in zip(commands, applied.results, strict=True)
        ]
        output += [
            f"=> {labels[done.session]}#{done.sequence} "
            f"{_answer(done.code, done.payload, self._shows[done.session, done.sequence])}"
            for done in applied.completed
        ]
        return output + [f"ended {labels[session_id]}" for session_id in applied.ended]

    def _shown(self, command: Command[Any], code: int, payload: Any) -> str:
        operation = command.operation
        if isinstance(operation, sessions.Cancel | barrier.Leave) and code == Code.OK:
            show = self._shows.get((command.session, operation.target), _plain)
            target_code, target_payload = payload
            return f"OK: {_answer(target_code, target_payload, show)}"
        return _answer(code, payload, self._shows.get((command.session, command.sequence), _plain))
