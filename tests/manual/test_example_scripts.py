"""Each script in `examples/` prints the output in its docstring. `tests/dask` covers the Dask examples."""

import ast
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from textwrap import dedent

import pytest

from raftcoord.client.addresses import ADDRESS_ENVIRONMENT
from tests.manual.pages import pattern_of

pytestmark = pytest.mark.slow


EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PRINTS = "\n\nPrints:\n"


def docstring_of(program: str) -> str:
    return ast.get_docstring(ast.parse((EXAMPLES / program).read_text("utf-8"))) or ""


PROGRAMS = sorted(file.name for file in EXAMPLES.glob("*.py") if PRINTS in docstring_of(file.name))


def check_output(program: str, address: str, environment: Mapping[str, str]) -> None:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / program)],
        env={**environment, ADDRESS_ENVIRONMENT: address},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    expected = dedent(docstring_of(program).partition(PRINTS)[2]) + "\n"
    assert pattern_of(expected).fullmatch(done.stdout), done.stdout


@pytest.mark.parametrize("program", PROGRAMS)
def test_example_script_prints_output_in_its_docstring(
    program: str, address: str, environment: Mapping[str, str]
) -> None:
    check_output(program, address, environment)


def test_rate_limit_example_can_be_rerun(address: str, environment: Mapping[str, str]) -> None:
    for _ in range(2):
        check_output("rate_limit.py", address, environment)


@pytest.mark.text
def test_examples_readme_lists_every_script_once() -> None:
    text = (EXAMPLES / "README.md").read_text("utf-8")
    listed = re.findall(r"^\| \[`(\w+\.py)`\]\(\1\)", text, flags=re.MULTILINE)
    assert len(PROGRAMS) >= 12
    assert set(PROGRAMS) <= set(listed)
    assert len(set(listed)) == len(listed)
