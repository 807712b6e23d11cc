"""What must always hold in the simulation: the name of each promise, and what its check asks for.

The checks name the promise that is broken. `raftcoord-sim` prints its meaning, and the manual lists them all.

With *fair clocks*, no replica's clock is faster than a client's.
"""

from __future__ import annotations

from typing import Final

INVARIANTS: Final[dict[str, str]] = {
    # Elections and members.
    "election safety": "at most one replica leads in a term",
    "elected by a majority": (
        "a leader got the votes of a majority in its own term; votes of other terms do not count"
    ),
    "one vote a term": "a replica votes for at most one candidate in a term, also after a restart",
    "nobody disturbs a leader": (
        "an election begins only after a majority, the candidate included, agreed to it in that term, or "
        "when the leader asked for it"
    ),
    "one change at a time": (
        "a leader logs new members only after it has committed an entry of its own term, and the change "
        "before. Two committed lists of members in a row differ by at most one voter"
    ),
    "members count by the log": (
        "each replica counts exactly the voters of the newest entry in its log, or of its snapshot"
    ),
    "every replica answers": (
        "a replica that takes part answers every candidate that was not removed, even if it does not know "
        "that candidate yet"
    ),
    "told when it is certain": (
        "a replica is told that it was removed only after the entry that removes it is committed"
    ),
    "one folder, one life": (
        "a replica with an older copy of its folder never votes, acknowledges or leads. Neither does a "
        "second process with the same folder. A replica that restarts takes part only after a majority has "
        "its new start on disk"
    ),
    "never two clusters": (
        "a replica that began its cluster alone, and has lost its folder, never serves a cluster of its own"
        " once members of the first one could reach it"
    ),
    "others notice nothing": (
        "strangers who flood the ports of replicas change nothing for others. From version 3 of the cluster "
        "on, replicas tell them nothing of each other. What strangers say is shown nowhere"
    ),
    # The log.
    "log matching": (
        "if two logs have an entry with the same index and term, the entries are equal, and so are all "
        "entries before them. All logs ever written are compared"
    ),
    "leader completeness": "the log of a new leader has every committed entry",
    "committed is for ever": (
        "no index is ever committed with two different entries, and no replica removes a committed entry "
        "from its log"
    ),
    "of its own term": (
        "a leader commits by counting copies only up to an entry of its own term. It serves clients only "
        "after it has applied such an entry"
    ),
    "counted, so durable": (
        "if a leader counts an entry as stored by a follower, the entry is on that follower's disk"
    ),
    "durable majority": "when an index is first committed, a majority has synced it",
    "nothing is said that is not durable": (
        "a replica syncs its term, its vote and its entries before it sends a message that depends on them"
    ),
    "nothing goes back": (
        "term and commit index never decrease while a replica runs. Entries, term, vote and snapshot are "
        "still there after a restart"
    ),
    "a torn tail is cut": (
        "after recovery, there are only zeros behind the end of the journal, in memory and on the disk"
    ),
    "damage is refused": "a replica with a flipped bit on its disk does not serve from that file",
    "no snapshot in a replay": (
        "after a restart, a replica writes no snapshot before it has applied all entries that it knew to be"
        " committed"
    ),
    # The state machines.
    "applied once and in order": "every replica applies each entry once, in the order of the log",
    "same log, same state": (
        "all replicas have the same results and effects for every entry. Their states are the same after "
        "the same entry, after every restore, and byte for byte in their snapshots at the end"
    ),
    "machine": "results and effects are those of the model, a second, deliberately simple implementation",
    "first in, first out": "waiting calls are served in the order of the log",
    "fences grow": (
        "if something is requested after another grant was reported, its fence is larger than that of the "
        "other grant. This is true across all objects"
    ),
    "bounds": (
        "the store refuses an operation for a bound only if the bound is reached, and never exceeds it"
    ),
    "the store knows its size": "the store's count of its bytes is the sum over all its fields",
    "full is a state": "at the end, a store is full only if it holds more than 0.9 of its limit",
    "releases mix": (
        "until the version rises, replicas write no file and send no message that release 0.1.0 cannot read"
    ),
    "time does not run ahead": (
        "with fair clocks: the time of the cluster, by which times to live end, grows no faster than the "
        "clocks of the replicas, however often each of them leads"
    ),
    # What clients are told.
    "acknowledged, so committed": "if a client accepts the answer to a change, the change is in the log",
    "once": "that answer is the one that the log gave to exactly this command",
    "real time": "no command takes effect before one that was answered before it was sent",
    "linearizable reads": "no read shows a state that is older than what any client knew when it was sent",
    "linearizable": (
        "for variables, events, queues, and locks without readers, a search finds an order that explains "
        "what the callers saw. With fair clocks, no time to live ends early"
    ),
    "transactions see one moment": "what a transaction reads was so at one moment, also if it fails",
    "lists are whole": "a list of a queue has all items that wait all the time, in the order of their turns",
    "commands stay in order": "a leader logs the commands of a token in the order in which it took them",
    "a read sees what was committed": "before it answers a read, a replica applies all that was committed",
    "confirmed since it was asked": (
        "a read is answered, and a session confirmed, only after a majority has answered a message that the"
        " leader sent after the request arrived. A follower that asks counts by its question"
    ),
    "a session has its time": (
        "no leader ends a session before its time to live has passed since the last bytes from its client. "
        "That time is within the bounds of the replicas"
    ),
    "known when it ends": (
        "with fair clocks: when a session expires, its client already knows that it has ended"
    ),
    "told in time": (
        "if a session expires, its client notices within 0.2 seconds, reports each lost lock once, and ends "
        "guarded blocks. No subscriber waits for a message that its replica has. If replicas keep an answer"
        " until it is confirmed, its client will confirm it. Without faults, answers arrive and times to "
        "live end soon"
    ),
    "no call is refused without reason": (
        "a call fails because its object was closed or deleted only if a client did that"
    ),
    "memory is counted": (
        "a replica counts all bytes of incomplete frames towards its bound. It stops reading from a client "
        "that has reached its limit of unanswered requests"
    ),
    "a session ends with its token": (
        "each session belongs to the token that its client has proved. If that is removed, or permits less, "
        "the session ends at the same point of the log on all replicas, and releases what it held"
    ),
    "nobody in between": (
        "nobody believes somebody who decrypts connections, prevents TLS or answers in place of a replica"
    ),
    # What concerns several objects.
    "how a replica is": "a replica always tells its state, whatever is wrong with it",
    "how old a look is": (
        "whoever looks at any replica, also while there is no leader, sees all that was acknowledged more "
        "than a second before the time from which the replica says that its state is"
    ),
    "names in order": "a list of names is in order, and no name is in it twice",
    "changes in order": "who watches a folder sees the changes of each variable in their order",
    "changes are whole": "who watches a folder soon knows what a new list of it says",
    "transactions are whole": "all changes of a transaction take effect at one moment, or none does",
    "one item when it is due": (
        "a schedule puts one item for each due time into its queue, however many clients run it, and also "
        "if their clocks differ or jump"
    ),
    "one cluster serves": (
        "after the loss of a majority and a recovery, one cluster serves in the end: in whatever order the "
        "lost replicas come back, and whoever cannot reach whom meanwhile"
    ),
    "never above the rate": "in any time, a rate limit gives no more turns than it allows for that time",
    "commands": (
        "a command tells what a program would get. If it fails, it says why in one line. It never says that "
        "replicas differ, or that an object is there twice"
    ),
    "waits outlast sessions": (
        "a call that waits for a lock, a lease or an item goes on in the next session. Only who has lost "
        "something with the session learns of that instead, and gets nothing in its place"
    ),
    "no call outlasts its timeout": "a call that consists of several has one timeout for all of them",
    "no call gives up early": "a call that nobody answers is repeated until its timeout",
    # What clients hold.
    "one holder": (
        "with fair clocks, a client that believes that it holds a lock, a lease or a claim does hold it by "
        "the log. With any clocks, the times in which callers held the same lock do not overlap, and a "
        "semaphore never has more leases than allowed"
    ),
    "locks": (
        "every held lock can be released, and the inner levels of a re-entrant lock have the same fence"
    ),
    "idle clients hold nothing": (
        "a client without open calls and without locks in its handles holds no lock and no loan"
    ),
    "nothing is left of ended clients": "at the end there is no session, waiter, lock or loan",
    "items are conserved": (
        "every item that was put is with one caller, acknowledged after a claim, among the dead letters, or"
        " still in the queue. An acknowledged item never appears again"
    ),
    "items keep their headers": "whoever takes an item gets the headers with which it was put",
    "deliveries are counted": (
        "each claim of an item has a larger number of deliveries than the claim before, and none exceeds "
        "the limit"
    ),
    "barriers": "nobody leaves a barrier before all parties have arrived",
    "topics": (
        "every published message is in the log once, at the offset that its publisher got. A reader gets "
        "the messages in order and never twice, also after a failover or its own restart. If it misses "
        "messages, it learns how many, and the topic had dropped them. It learns that its topic was deleted"
        " only if that is true"
    ),
    "leaders are known": (
        "while a client leads, nobody is told that another one does. Everybody soon knows who leads, unless "
        "the store is full, also beside programs of release 0.2.0"
    ),
    "elections harm nobody": "a variable with another use stays as it is, whoever leads under its name",
    "services are listed": "whoever looks for a service finds each program that offers it all the time",
    "services have left": "whoever looks for a service finds no program that had left before",
    "services end with sessions": "at the end, no ended session offers a service",
    "services are followed": (
        "after each change, an object that was asked before finds what a new one finds, and it picks one of "
        "the programs that are there"
    ),
    # Backups.
    "backups": (
        "a backup is complete, and has everything that any client knew when the backup was requested. Its "
        "state is that of the replicas after the same entry"
    ),
    "a snapshot for whoever asks": (
        "if a replica says that it has written a snapshot, that has all that it had applied before. It says "
        "that the disk has no room only if that is true"
    ),
    "restores": (
        "in a cluster that begins with a backup nothing is held, and every new number is larger than all "
        "numbers that the old cluster ever gave out"
    ),
    "guests are not noticed": (
        "however many calls of clients wait whose tokens permit only to read, and whatever these send, no "
        "call of another client is refused for want of room"
    ),
    # That it goes on, and comes to rest.
    "replicas run on": (
        "no replica stops by itself unless its disk failed. If its disk is full, it waits. No comparison of"
        " states stops a replica with the right one"
    ),
    "no unhandled exception": "in replicas and clients",
    "liveness": (
        "after the faults, every call ends in a bounded time, every session ends, and all replicas reach "
        "the same point of the same log. From ten seconds after the last fault on, no call times out "
        "without a reason"
    ),
    "progress": "a run ends after a bounded number of steps",
    "at rest": (
        "at the end, and again after a restart of all replicas, no part has bytes, answers, deadlines, "
        "tasks, timers, cache entries or open files left. The snapshot is recent, the log is short, and the"
        " disk has only the files that are needed. No replica waits for what it had before a damage"
    ),
    "simulation": "the simulated world itself is as it should be",
}
