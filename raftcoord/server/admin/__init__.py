"""The admin API: membership changes, tokens, backups and cluster upgrades."""
