"""The invariants that the simulation checks, by name.

Each `Violation` names one of them. The simulator prints its description, and the manual lists them all.

*Fair clocks* means that no replica's clock runs faster than any client's clock.
"""

from typing import Final

INVARIANTS: Final[dict[str, str]] = {
    # Elections and membership.
    "election safety": "at most one leader is elected per term",
    "elected by a majority": (
        "a leader won the votes of a quorum in its own term; votes from other terms do not count"
    ),
    "one vote per term": "a replica votes for at most one candidate per term, even across restarts",
    "pre-vote before election": (
        "an election starts only after a quorum, including the candidate, granted a pre-vote for "
        "that term, or when the leader transfers leadership. Only a cold start skips terms after its pre-vote"
    ),
    "a cold start skips terms": (
        "a restarted replica that has known no leader skips terms in its first campaign, so that "
        "rolled-back voters reuse no term. A sole voter and a new cluster do not skip"
    ),
    "one change at a time": (
        "a leader appends a membership change only after it has committed an entry of its own term "
        "and the previous change. Consecutive committed configurations differ by at most one voter"
    ),
    "voters follow the log": (
        "each replica counts exactly the voters of the latest configuration in its log or snapshot"
    ),
    "candidates get responses": (
        "an active replica responds to every candidate that has not been removed, even one that it "
        "does not know yet"
    ),
    "removal notice after commit": (
        "a replica is notified of its removal only after the removal is committed"
    ),
    "rollback detection": (
        "a replica with a rolled-back data directory never votes, acknowledges or leads, and "
        "neither does a second process with a copy of the directory. A restarted replica becomes "
        "active only after a quorum has stored its new boot id"
    ),
    "no split brain": (
        "a replica that bootstrapped its cluster alone and then lost its data "
        "directory never serves a second cluster once the original members could reach it"
    ),
    "flood isolation": (
        "a flood of unauthenticated connections does not affect clients or peers, and its data is "
        "never displayed. Replicas reveal nothing about their peers before authentication"
    ),
    # The log.
    "log matching": (
        "if two logs have an entry with the same index and term, they are identical up to and "
        "including that entry. Every log ever written is compared"
    ),
    "leader completeness": "a new leader's log contains every committed entry",
    "commits are permanent": (
        "no index is ever committed with two different entries, and no replica truncates a committed entry"
    ),
    "current-term commit": (
        "a leader commits by counting replicas only for entries of its own term, and serves clients "
        "only after it has applied such an entry"
    ),
    "replicated entries are durable": (
        "every entry that a leader counts as replicated to a follower is on that follower's disk"
    ),
    "durable majority": "an entry is committed only after a quorum has synced it",
    "sync before send": (
        "a replica syncs its term, vote and entries before it sends a message that depends on them"
    ),
    "monotonic state": (
        "the term and commit index never decrease while a replica runs. Entries, term, vote and "
        "snapshot survive a restart. After a log repair, the vote floor, term and vote are at least what "
        "the replica had synced"
    ),
    "a torn tail is cut": (
        "after recovery, only zeros follow the end of the journal, both in the page cache and on disk"
    ),
    "corruption is refused": "a replica never serves from a corrupt file",
    "corruption heals": (
        "a replica with a bad disk repairs its log or rejoins without an operator, except in the cases that "
        "the manual lists"
    ),
    "no needless healing": "a crash, a power loss or a failed write never causes a log repair or a rejoin",
    "recover reports losses": (
        "`raftcoord recover` finds every entry that a replica had synced, or reports a defect"
    ),
    "recover keeps intact entries": (
        "`raftcoord recover` keeps every entry that is intact on some disk, as far as log matching connects "
        "the entries"
    ),
    "a lost tail reissues nothing": (
        "a single replica that has lost its log tail serves again, without its old sessions and with larger "
        "fencing tokens"
    ),
    "no snapshot in a replay": (
        "a restarted replica takes no snapshot until it has applied all entries that it knows to be committed"
    ),
    # The state machine.
    "applied once and in order": "every replica applies each entry exactly once, in log order",
    "same log, same state": (
        "all replicas compute the same results and effects for every entry. Their states match "
        "after the same entry and after every restore, and their final snapshots are byte-identical"
    ),
    "machine": "results and effects match the reference model, a deliberately simple second implementation",
    "first in, first out": "waiters are served in log order",
    "fences grow": (
        "a grant that is requested after another grant was returned has a larger fencing token, "
        "across all objects"
    ),
    "bounds": (
        "the store rejects an operation for a limit only if that limit is reached, and never exceeds a limit"
    ),
    "the store knows its size": "the store's byte count equals the sum over all of its fields",
    "quota state": "at the end, the store is over quota only if it uses more than 90% of its limit",
    "time does not run ahead": (
        "with fair clocks, cluster time (which TTLs use) advances no faster than the replicas' "
        "clocks, however often leadership changes"
    ),
    # Responses to clients.
    "acknowledged, so committed": "every acknowledged write is in the log",
    "once": "the response to a write is the result that the log recorded for exactly that command",
    "real time": "a command never takes effect before a command that was acknowledged before it was sent",
    "linearizable reads": (
        "a read never returns state older than what any client had observed when it was sent"
    ),
    "negative results": (
        "a call reports that its object was unset, empty, full or held only if a leader found that during "
        "the call"
    ),
    "linearizable": (
        "the client histories of variables, events, queues, and locks without readers are "
        "linearizable. With fair clocks, no TTL expires early"
    ),
    "snapshot reads": "a transaction reads a consistent snapshot, even if it fails",
    "lists are whole": "a queue listing has every item that was queued throughout, in delivery order",
    "commands stay in order": (
        "a leader appends the commands of a token in the order in which it accepted them"
    ),
    "a read sees what was committed": "a replica applies all committed entries before it serves a read",
    "read index confirmation": (
        "a read is served, or a session confirmed, only after a quorum has acknowledged a message "
        "that the leader sent after the request arrived. A follower's ReadIndex request counts as "
        "its acknowledgement"
    ),
    "no early session expiry": (
        "a leader expires a session only after its TTL has passed since the last bytes from its "
        "client. The TTL is within the replicas' configured limits"
    ),
    "client expires first": (
        "with fair clocks, a client knows that its session has ended by the time the cluster expires it"
    ),
    "thin links": (
        "writes that commit within ten election timeouts cause no election, and end no session with the "
        "default TTL. A leader that commits nothing for longer is replaced, and a snapshot that the quorum "
        "needs completes"
    ),
    "timely notifications": (
        "a client notices an expired session within 0.2 seconds, reports each lost lock once, and "
        "exits guarded blocks. No subscriber waits for a message that its replica has. A client "
        "eventually confirms every result that the replicas store for it. Without faults, responses "
        "arrive and TTLs expire promptly"
    ),
    "no call is refused without reason": (
        "a call fails with a closed or deleted object only if a client closed or deleted it"
    ),
    "memory is counted": (
        "a replica counts all bytes of partial frames toward its memory limit, and stops reading "
        "from a client that has reached its limit of in-flight requests"
    ),
    "a session ends with its token": (
        "each session belongs to the token that its client authenticated with. If the token is "
        "removed or loses a permission, the session ends at the same log index on all replicas and "
        "releases its grants"
    ),
    "no man in the middle": (
        "no client or replica trusts a man in the middle that decrypts traffic, blocks TLS or "
        "impersonates a replica"
    ),
    # Status, commands, and operations on several objects.
    "status is available": "a replica always reports its status, whatever has failed",
    "stale read age": (
        "a stale read on any replica, even without a leader, includes every write that was "
        "acknowledged more than one second before the time implied by its reported age"
    ),
    "cached read age": (
        "a read with `max_age` includes every write that was acknowledged more than `max_age` earlier"
    ),
    "read your writes": (
        "a read with `max_age` includes its own client's writes: direct, fenced, in a transaction or "
        "pipeline, or with an unknown outcome"
    ),
    "names in order": "a name listing is sorted and has no duplicates",
    "changes in order": "a prefix watch reports the changes of each variable in order",
    "changes are whole": "a prefix watch soon converges on what a new listing returns",
    "transactions are whole": "all changes of a transaction take effect atomically, or none does",
    "no lost update": "a read and a write under a fenced lock never overwrite the update of another holder",
    "no stale write": (
        "no write of a holder, a grouped job, or their tasks and pool calls takes effect after the lock or "
        "claim has ended without success. A leftover that retries is refused for a minute"
    ),
    "a lost lock takes no item": "from the loss of a lock until its release, its client takes no item",
    "healthy writes succeed": (
        "fencing refuses no write under a grant that is held, and none of a holder that has ended its grant. "
        "A leftover is freed after a minute of refusals, or once it has failed a later job"
    ),
    "healthy jobs are not dead-lettered": "a job that a shared leftover has failed loses no delivery",
    "pipelines have no gaps": (
        "the calls of a pipeline that take effect are a prefix of its calls, applied once and in order. The "
        "prefix includes every call that the pipeline reported as done"
    ),
    "one item per scheduled run": (
        "a schedule enqueues exactly one item per scheduled run, however many clients run it, and "
        "even if their clocks differ or jump"
    ),
    "one holder across clusters": (
        "no lock has two holders after a recovery or a repeated restore, as long as the old replicas can "
        "reach the new cluster"
    ),
    "on time": (
        "while most clocks agree, no scheduled run or delayed item is early, no run is late, dropped or "
        "fires twice, and with right clocks no delayed item is late, across outages and clock corrections"
    ),
    "init creates one cluster": (
        "replicas with manual bootstrap create no cluster without `init`, on a late duplicate of it, or "
        "while a peer has data or is claimed by an existing cluster"
    ),
    "one restore serves": (
        "of several restores with the same `peers`, at most one ever serves, and none while the old quorum "
        "has its data, whatever crashes and partitions occur"
    ),
    "one cluster serves": (
        "after quorum loss and disaster recovery, exactly one cluster eventually serves, whatever "
        "the order in which the lost replicas return and whatever partitions occur"
    ),
    "never above the rate": (
        "a rate limit never grants more permits in an interval than its largest burst and fastest rate "
        "allow, given the drift and the jumps of the replicas' clocks"
    ),
    "commands": (
        "a CLI command reports the same result as the API, and explains a failure in one line. It "
        "never reports that replicas differ, and never lists an object twice"
    ),
    "waits outlast sessions": (
        "a call that waits for a lock, lease or item continues in the next session. Only a caller "
        "that lost a grant with the session gets an error instead, and acquires nothing further"
    ),
    "no call outlasts its timeout": (
        "a call that consists of several requests has one timeout for all of them"
    ),
    "no call gives up early": "an unanswered call is retried until its timeout",
    # Grants, and guarantees of individual primitives.
    "one holder": (
        "with fair clocks, a client that believes it holds a lock, lease or claim does hold it "
        "according to the log. With any clocks, exclusive holds of a lock never overlap, and a "
        "semaphore never exceeds its number of leases"
    ),
    "locks": (
        "every held lock can be released, and nested acquisitions of a re-entrant lock have the "
        "same fencing token"
    ),
    "idle clients hold nothing": (
        "a client with no open calls and no locks in its handles holds no lock or loan"
    ),
    "nothing is left of ended clients": "no session, waiter, lock or loan remains at the end",
    "items are conserved": (
        "every item that was put was taken by one caller, claimed and acknowledged, dead-lettered, "
        "or is still in the queue. An acknowledged item is never redelivered"
    ),
    "items keep their headers": "an item is delivered with the headers that it was put with",
    "item ids work once": "after an item is cancelled or rescheduled, its id matches no item",
    "job ids": (
        "from cluster version 11, a job keeps its id and its time through retries, dead-lettering and moves, "
        "and no two jobs have the same id"
    ),
    "items keep their failures": "an item's last failure has no other item's reason",
    "deliveries are counted": (
        "an item's delivery count increases with each claim, and never exceeds the limit"
    ),
    "unprocessed items are requeued": (
        "the block of a batch claim requeues the items that it did not process, without counting a delivery"
    ),
    "group limit": "at most `group_limit` items of a queue group are in progress or in retry back-off",
    "group order": (
        "with a `group_limit` of 1, a group's items of one priority are delivered in the order in which they "
        "joined, and a retry keeps its place"
    ),
    "workers": "`work` runs at most `concurrency` jobs at a time, and returns only after they have ended",
    "barriers": "no party leaves a barrier before all parties have arrived",
    "topics": (
        "every published message is in the log once, at the offset returned to its publisher. A "
        "subscriber receives messages in order and without duplicates, even across a failover or "
        "its own restart. It misses only messages that the topic has dropped, and is told how many. "
        "It is told that its topic was deleted only if that is true"
    ),
    "leaders are known": (
        "while a client leads an election, no other leader is reported. The leader soon becomes "
        "visible to all clients unless the store is over quota"
    ),
    "elections spare variables": "an election never overwrites an unrelated variable with the same name",
    "services are listed": "a service lookup returns every provider that was registered throughout",
    "services have left": "a service lookup never returns a provider that had already left",
    "services end with sessions": "at the end, no ended session has a registered address",
    "services are followed": (
        "after each change, an existing service handle returns the same providers as a new handle, "
        "and picks one of them"
    ),
    # Backups.
    "backups": (
        "a backup is complete and contains everything that any client had observed when it was "
        "requested. Its state matches the replicas' state after the same entry"
    ),
    "requested snapshots": (
        "a requested snapshot covers everything that the replica had applied before the request. "
        "The replica reports a full disk only if the disk is full"
    ),
    "restores": (
        "a cluster restored from a backup has no grants, and issues only numbers larger than any "
        "that the original cluster ever issued"
    ),
    "read-only token isolation": (
        "clients with read-only tokens never cause another client's call to be rejected as over "
        "quota, however many calls they have waiting and whatever they send"
    ),
    # Liveness and quiescence.
    "no needless stop": (
        "a replica stops on its own only if its disk has failed, and its error names that fault. "
        "On a full disk, it waits. The "
        "corruption check never stops a replica whose state is correct"
    ),
    "no unhandled exception": "no replica or client has an unhandled exception",
    "liveness": (
        "after the faults heal, every call finishes in bounded time, every session ends, and all "
        "replicas converge on the same log. From ten seconds after the last fault, no call times "
        "out without a reason"
    ),
    "progress": "a run finishes in a bounded number of steps",
    "at rest": (
        "at the end, and again after all replicas restart, no component leaks bytes, results, "
        "deadlines, tasks, timers, cache entries or open files. The snapshot is recent, the log is "
        "short, the disk has only the required files, and no replica is still waiting for entries "
        "lost to corruption"
    ),
    "simulation": "the simulator itself behaves as specified",
}
