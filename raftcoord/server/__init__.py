"""The replica server: the client API, admin API and monitoring on top of the Raft engine."""
