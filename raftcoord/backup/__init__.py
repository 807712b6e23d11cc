"""Backup files, and disaster recovery from a backup or from the surviving data directories."""
