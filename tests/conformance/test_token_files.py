"""The Python client agrees with the token file samples that the Go and TypeScript clients are tested with."""

import json
from pathlib import Path

import pytest

from raftcoord.client.token_source import TokenSource, load_token_file

SAMPLES = json.loads(Path(__file__).with_name("token_files.json").read_bytes())


def load(directory, text):
    (directory / "token").write_bytes(text.replace("{}", SAMPLES["new"]).encode())
    return load_token_file(str(directory / "token"))


def test_python_accepts_the_valid_token_files(tmp_path):
    for text in SAMPLES["valid"]:
        assert load(tmp_path, text) == TokenSource(SAMPLES["new"]).find(), text


def test_python_rejects_the_invalid_token_files(tmp_path):
    for text in SAMPLES["invalid"]:
        with pytest.raises(ValueError, match=r"invalid token|is empty"):
            load(tmp_path, text)
