"""Commands that a message mentions get exactly the connection options that they accept."""

import pytest

from raftcoord.cli.app import cli
from raftcoord.console.commands import TAKE_CONFIG, TAKE_NAMESPACE, CommandFormatter


@pytest.mark.parametrize(
    ("message", "completed"),
    [
        ("see `raftcoord ls`.", "see `raftcoord --namespace 'a b' ls`."),
        ("run: raftcoord member remove r4", "run: raftcoord member remove r4 --config c"),
        ("run `raftcoord up` or `raftcoord token generate`", None),
        ("see `raftcoord --namespace other ls`", None),
        ("run `raftcoord backup FILE` daily", "run `raftcoord backup FILE --config c` daily"),
        ("see `raftcoord backup inspect FILE`", None),
        ("the raftcoord queue is full", None),
    ],
)
def test_complete_adds_options_once(message, completed):
    complete = CommandFormatter(namespace="a b", config="c").complete
    assert complete(message) == complete(complete(message)) == (completed or message)
    assert CommandFormatter(token_file="\x1b").complete(message) == message


@pytest.mark.parametrize("name", sorted(TAKE_CONFIG | TAKE_NAMESPACE))
def test_config_is_added_only_to_commands_that_accept_it(name):
    top = cli.commands[name]
    for command in getattr(top, "commands", {name: top}).values():
        accepts = any("--config" in parameter.opts for parameter in command.params)
        assert accepts == (name in TAKE_CONFIG and command.name != "generate")


def test_member_command_keeps_the_address_that_it_names():
    message = "run: raftcoord member add r4 --peer h4:7401 --address h1:7400"
    assert CommandFormatter(address="h4:7400", config="c").complete(message) == f"{message} --config c"


def test_only_commands_that_cannot_use_the_secret_get_a_token_placeholder():
    commands = CommandFormatter(config="c", lacks_token=True)
    assert commands("ls") == "raftcoord --token-file TOKEN_FILE ls"
    assert commands("member", "list") == "raftcoord member list --config c"
