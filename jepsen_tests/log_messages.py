"""The texts that nemeses search for in replica logs. A test checks that the package still logs each one."""

from typing import Final

CORRUPTION_FOUND: Final = "damage_found"
CORRUPTION_SKIPPED: Final = "journal_was_written_anew"
DIRECTORY_OPENED: Final = "data_folder_opened"
DISK_FULL: Final = "waiting_for_room"
REJOIN_ALLOWED: Final = "folder_lost member="
REMOVED: Final = "was removed from its cluster"  # also searched for in the logs of published releases
TOO_OLD: Final = "or newer on this host, and start the replica again"
