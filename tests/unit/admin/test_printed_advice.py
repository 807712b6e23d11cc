"""An operator who copies the printed commands gets the best result that the disks allow.

Real engines produce each disaster and its advice. Their disks become directories, on which the CLI runs. Each
write opens a session, so `recover` prints how many writes it has kept.
"""

import re
import shlex
from functools import partial

import pytest
from msgspec.structs import replace

from raftcoord.cli.app import run as run_command
from raftcoord.members.membership import add_member, replace_member
from raftcoord.protocol.sessions import OpenSession
from raftcoord.storage.errors import FatalError
from simulator.faults.bit_rot import stored_batches
from tests.support.autojump_loop import let_pass
from tests.support.engine_cluster import cluster, run
from tests.support.loopback import free_addresses
from tests.support.machine_harness import by_leader, entry
from tests.support.membership_helpers import until_voter
from tests.support.rejoin_helpers import settled

pytestmark = pytest.mark.slow

WRITES = 12
GROWS_AT = 6


def write(number):
    return entry(0, by_leader(OpenSession(b"%016d" % number, 1000, "c")))


def damage(disk, how, number=None):
    """Damage the batch of a write, or a whole file."""
    if how == "wipe":
        disk.put({})
    elif number is None:
        disk.put_file(f"/data/{how}", b"garbage")
    else:
        batch = stored_batches(disk)[number]
        data = bytearray(disk.contents()[batch.path])
        if how == "flip":
            data[batch.end - 20] ^= 1
        else:
            data[batch.start :] = bytes(len(data) - batch.start)
        disk.put_file(batch.path, bytes(data))


async def live_through(names, faults, root, advice, **settings):
    """Write, damage and restart the replicas in `faults`; the others are lost. Collect their advice."""
    founders, _, joiners = names.partition("+")
    async with cluster(founders, **settings) as running:
        members, batches = dict(running.members), {}
        await running.leader()
        for number in range(WRITES):
            for name in joiners if number == GROWS_AT else ():
                members[name] = await running.member(name, members["a"].address)
                await running.change(
                    partial(add_member, name=name, address=members[name].address, learner=False)
                )
                await until_voter(members[name])
            await let_pass(0.5 * (number < 2))  # the journals switch to the current format
            await running.write(write(number))
            await running.agree()
            batches[number] = {name: len(stored_batches(each.disk)) - 1 for name, each in members.items()}
        await let_pass(1)
        for member in members.values():
            await member.kill()
        for name, steps in faults.items():
            for how, *at in map(str.split, steps):
                damage(members[name].disk, how, *(batches[int(each)][name] for each in at))
            try:
                await members[name].start()
            except FatalError as error:
                advice[name] = str(error)
        await let_pass(2)
        for member in running.running:
            assert not member.engine.is_ready_leader
            advice[member.name] = " ".join(member.engine.status().missing)
        for name in faults:
            for path, data in members[name].disk.contents().items():
                file = root / name / path.removeprefix("/data/")
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(data)


def follow(text, new, capsys):
    """Run each printed `recover` command. Return the last output, and the number of writes kept or None."""
    while command := re.search(r"raftcoord (recover --.*)", text):
        assert run_command(shlex.split(command[1].replace("NEW_DIR", shlex.quote(str(new))))) == 0
        text = capsys.readouterr().out
    kept = re.search(r"ended (\d+) session", text)
    return text, kept and int(kept[1])


def options(root, names):
    return " ".join(f"--data-dir {shlex.quote(str(root / name))}" for name in names)


DISASTERS = {
    "lost tail beside an intact replica": ("abc", {"a": ["cut 3"], "b": []}, WRITES),
    "lost tail and synced mark": ("abc", {"a": ["cut 3", "synced"], "b": []}, WRITES),
    "two voters": ("ab", {"a": ["flip 3"], "b": []}, WRITES),
    "a flipped bit on each disk": ("abc", {"a": ["flip 3"], "b": ["flip 6"], "c": ["flip 9"]}, WRITES),
    "one write lost everywhere": ("abc", {"a": ["flip 8", "flip 3"], "b": ["cut 5"], "c": ["cut 4"]}, 8),
    "a wiped disk": ("abc", {"a": ["cut 3"], "b": ["wipe"], "c": []}, WRITES),
    "the lost tail had added the voters": ("a+bc", {"a": ["cut 3"], "b": []}, WRITES),
    "no file names the added voters": ("a+bc", {"a": ["cut 3", "starts"], "b": []}, WRITES),
    "a single replica": ("a", {"a": ["flip 7"]}, 7),
}


@pytest.mark.parametrize(("names", "faults", "best"), DISASTERS.values(), ids=DISASTERS)
def test_printed_recover_commands_keep_all_that_the_disks_allow(names, faults, best, tmp_path, capsys):
    advice = {}
    run(partial(live_through, names, faults, tmp_path, advice))
    assert "raftcoord recover" in advice["a"]
    for name, printed in advice.items():
        if "raftcoord recover" in printed:
            text = printed.replace("--data-dir /data", options(tmp_path, name))
            text = text.replace("--data-dir DIR1 --data-dir DIR2 ...", options(tmp_path, faults))
            assert follow(text, tmp_path / f"new {name}", capsys)[1] == best
    if len(faults) > 1:  # an operator who passes only the damaged directory must ask for the loss
        hasty = f"raftcoord recover {options(tmp_path, 'a')}"
        output, kept = follow(hasty, tmp_path / "hasty", capsys)
        assert (output.startswith("WARNING: "), "1 of 1" in output, kept) == (True, False, None)
        assert follow(f"{hasty} --yes --to NEW_DIR", tmp_path / "hasty", capsys)[1] == 3


@pytest.mark.parametrize("fault", ["cut 3", "flip 3"])
def test_replica_that_may_not_heal_is_not_told_to_discard_the_last_copy(fault, tmp_path, capsys):
    advice, faults = {}, {"a": [fault], "b": ["flip 1"]}
    run(partial(live_through, "abc", faults, tmp_path, advice, heal=False))
    for name, printed in advice.items():
        assert re.search("If the cluster has a leader, .*member replace.* Otherwise, ", printed)
        text = printed.replace("--data-dir DIR1 --data-dir DIR2 ...", f"{options(tmp_path, faults)} --yes")
        assert follow(f"{text} --to NEW_DIR", tmp_path / f"new {name}", capsys)[1] == WRITES


def test_printed_recover_command_repeats_the_given_options(tmp_path, capsys):
    run(partial(live_through, "a", {"a": ["flip 7"]}, tmp_path, {}))
    for option in ("--name 'new one'", "--without-tokens", "--without-schedules"):
        command = f"recover {options(tmp_path, 'a')} {option}"
        assert run_command(shlex.split(command)) == 0
        assert capsys.readouterr().out.endswith(f"raftcoord {command} --yes --to NEW_DIR\n")


@pytest.mark.parametrize("has_join", [False, True])
async def test_replacement_with_old_peers_is_told_to_correct_its_address(has_join):
    async with cluster() as running:
        await settled(running)
        leader, (lost, _), (address,) = await running.leader(), await running.followers(), free_addresses(1)
        await lost.kill()
        await running.change(partial(replace_member, name=lost.name, address=address))
        lost.disk.put({})
        lost.config = replace(lost.config, found=False, listen=address, join=(leader.address,) * has_join)
        await lost.start()
        await let_pass(3)
        advice = " ".join(lost.engine.status().missing)
        assert "member replace" not in advice
        name, corrected = re.search(r"set (\S+) to (\S+) in its `peers`", advice).groups()
        await lost.kill()
        lost.config = replace(lost.config, peers={**lost.config.peers, name: corrected})
        if "set `join`" in advice:
            lost.config = replace(lost.config, join=(leader.address,))
        await lost.start()
        await until_voter(lost)
