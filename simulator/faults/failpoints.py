"""Named disk operations at which a fault can strike, for `HostDisk.arm`."""

from typing import Final

# Interesting points for a crash: name -> (disk operation, path pattern).
FAILPOINTS: Final[dict[str, tuple[str, str]]] = {
    "journal_write": ("pwrite", r"/journal/\d+\.log$"),
    "journal_sync": ("sync", r"/journal/\d+\.log$"),
    "segment_create": ("create", r"/journal/.*\.tmp$"),
    "segment_rename": ("rename", r"/journal/.*\.log$"),
    "segment_name_sync": ("sync_directory", r"/journal$"),
    "segment_remove": ("remove", r"/journal/.*\.log$"),
    "snapshot_begin": ("create", r"/snapshots/write-.*\.tmp$"),
    "snapshot_sync": ("sync", r"/snapshots/write-.*\.tmp$"),
    "snapshot_rename": ("rename", r"/snapshots/write-.* > .*\.snap$"),
    "snapshot_name_sync": ("sync_directory", r"/snapshots$"),
    "snapshot_remove": ("remove", r"/snapshots/.*\.snap$"),
    "install_receive": ("create", r"/snapshots/receive-.*\.tmp$"),
    "install_write": ("pwrite", r"/snapshots/receive-.*\.tmp$"),
    "install_sync": ("sync", r"/snapshots/receive-.*\.tmp$"),
    "install_rename": ("rename", r"/snapshots/receive-.* > .*\.snap$"),
    "identity_rename": ("rename", r"/identity$"),
}

# Failpoints of a replica that abandons its data directory to rejoin. Only directed scenarios use them.
REJOIN_FAILPOINTS: Final[dict[str, tuple[str, str]]] = {
    "give_up_mark": ("rename", r"/giving_up$"),
    "give_up_journal": ("rename", r"/given_up/journal/"),
    "give_up_identity": ("rename", r"/given_up/identity$"),
    "give_up_end": ("remove", r"/giving_up$"),
}

# Failpoints of a log repair. Only directed scenarios use them.
REPAIR_FAILPOINTS: Final[dict[str, tuple[str, str]]] = {
    "repair_floor": ("rename", r"/promise$"),
    "repair_mark": ("pwrite", r"/synced$"),
    "repair_move": ("rename", r"/damaged/"),
    "repair_end": ("remove", r"/promise$"),
}

ALL_FAILPOINTS: Final = FAILPOINTS | REJOIN_FAILPOINTS | REPAIR_FAILPOINTS
