"""The infrastructure of a run: hosts, networks, disks and replica processes."""
