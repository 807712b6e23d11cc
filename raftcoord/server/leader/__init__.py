"""Services that run on the leader only: bootstrap, expiry, scheduling, quota and corruption checks."""
