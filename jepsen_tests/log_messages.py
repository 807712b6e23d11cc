"""The texts that nemeses search for in replica logs. A test checks that the package still logs each one."""

from __future__ import annotations

from typing import Final

CORRUPTION_FOUND: Final = "damage_found"
CAUGHT_UP: Final = "caught_up_after_damage"
DIRECTORY_GIVEN_UP: Final = "folder_given_up"
DIRECTORY_OPENED: Final = "data_folder_opened"
DISK_FULL: Final = "waiting_for_room"
MUST_BE_REPLACED: Final = "replace this replica"
REJOIN_ALLOWED: Final = "folder_lost member="
REMOVED: Final = "was removed from its cluster"  # also searched for in the logs of published releases
TOO_OLD: Final = "or newer on this host, and start the replica again"
