"""The path from a command into the Raft log: batching and flow control."""
