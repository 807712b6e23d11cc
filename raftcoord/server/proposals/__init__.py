"""The path from a command into the Raft log: batching, pipelining and backpressure."""
