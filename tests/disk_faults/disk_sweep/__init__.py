"""The disk fault sweep: no fault on one disk may lose an acknowledged write or allow a second vote in a term.

A *state* is a stopped cluster in which one replica, the *victim*, holds writes that the *stale* replicas
lack. A *trial* applies one fault to the victim's data directory, and judges what the replicas make of it.

    directory.py      data directories as values, and a WAL reader that shares no code with the product
    faults.py         what a disk can do to a directory
    cluster.py        complete replicas in the simulated world, and what the victim has promised
    states.py         the states that this release writes
    old_releases.py   the states that published releases write, on real processes
    judge.py          the verdict on one trial, and the exclusions
    trials.py         the groups of trials: at rest, while running, and after a crash at each step of healing
"""
