"""The journal: the write-ahead log (WAL) of Raft entries and hard state, and its crash recovery."""
