"""What a handle holds: its locks, leases and claims."""
