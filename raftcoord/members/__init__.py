"""Cluster membership: bootstrap, configurations, peer admission and addresses."""
