"""The failover demo: ten worker processes share objects while the leader is killed."""
