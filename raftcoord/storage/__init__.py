"""Durable state of a replica: the write-ahead log (WAL), hard state, snapshots and identity.

The WAL is called the journal. It holds the Raft log and the hard state (current term and vote).

A restart with a corrupt log goes through these steps, driven by `raft/startup.py`:

  1. `journal/recovery.py` replays the WAL. It truncates a torn write at the tail, which was never
     acknowledged. Any other failure to verify is corruption.
  2. `repair.py` looks for proof of where the log ended: a complete last batch that the synced mark agrees
     with. Its header has the durable mark: the term and the last entry that the replica may have
     acknowledged. Nothing is inferred from damaged data.
  3. `eligibility.py` chooses log repair if the end is proven, and otherwise rejoining as a new member
     (`rejoin.py`). Both need the `heal` setting and at least three voters, or else the replica stops.
  4. Log repair stores the durable mark as the vote floor (`vote_floor.py`), replaces the WAL with an empty
     one, and recovery starts over.
  5. The leader replicates the log again. Until it is durable, the replica does not campaign, and votes only
     for candidates whose log reaches the vote floor.

Checksums cannot reveal a data directory that was restored from an old copy. Rollback detection is in
`boot_history.py`.
"""
