"""Durable state of a replica: the write-ahead log (WAL), hard state, snapshots and identity.

The WAL is called the journal. It holds the Raft log and the hard state (current term and vote).

A restart with a corrupt log goes through these steps, driven by `raft/startup.py`:

  1. `journal/recovery.py` replays the WAL. It truncates a torn write at the tail, which was never
     acknowledged. Any other failure to verify is corruption, and raises `JournalDamaged` with the intact
     prefix of the log.
  2. `repair.py` searches beyond the corruption for the durable mark: the term and the last entry that the
     replica had synced, and so may have acknowledged.
  3. `eligibility.py` chooses between log repair, rejoining as a new member (`rejoin.py`) and stopping. Repair
     needs the `heal` setting, at least three voters and a known durable mark. With fewer voters and `heal`, a
     replica that lost only the tail of its log continues without it (`ACCEPT_LOSS`). This is the one
     exception to invariant 1 of `eligibility.py`: acknowledged writes may be lost.
  4. Log repair stores the durable mark as the vote floor (`vote_floor.py`), truncates the WAL to its intact
     prefix, and recovery starts over.
  5. The leader replicates the missing entries. Until they are durable, the replica does not campaign, and
     votes only for candidates whose log reaches the vote floor.

Checksums cannot reveal a data directory that was restored from an old copy. Rollback detection is in
`boot_history.py`.
"""
