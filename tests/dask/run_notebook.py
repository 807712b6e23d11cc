"""Run the code cells of a notebook and print their outputs as JSON.

    python run_notebook.py NOTEBOOK

As in Jupyter, a cell's output is what it prints, followed by the value of its last expression. Dask workers
run as threads here, which start faster; `test_tutorial.py` runs the same examples on processes.
"""

import ast
import contextlib
import io
import json
import sys
from pathlib import Path
from typing import Any


def code_cells(notebook: Path) -> list[dict[str, Any]]:
    """Return the code cells of a notebook, with their outputs."""
    cells: list[dict[str, Any]] = json.loads(notebook.read_text("utf-8"))["cells"]
    return [cell for cell in cells if cell["cell_type"] == "code"]


def saved_text(cell: dict[str, Any]) -> str:
    """Return the output that was saved with a cell."""
    texts = [output.get("text") or output["data"]["text/plain"] for output in cell["outputs"]]
    return "".join("".join(text) for text in texts)


def run(source: str, names: dict[str, Any]) -> str:
    """Run one cell and return its output."""
    *statements, last = ast.parse(source).body
    shown = io.StringIO()
    with contextlib.redirect_stdout(shown):
        if not isinstance(last, ast.Expr):
            statements.append(last)
        exec(compile(ast.Module(statements, []), "cell", "exec"), names)
        if isinstance(last, ast.Expr):
            value = eval(compile(ast.Expression(last.value), "cell", "eval"), names)
            shown.write("" if value is None else repr(value))
    return shown.getvalue()


def main() -> None:
    # As in a notebook, the functions belong to `__main__`, so Dask sends them by value.
    names: dict[str, Any] = {"__name__": "__main__"}
    sources = ["".join(cell["source"]) for cell in code_cells(Path(sys.argv[1]))]
    sources[0] = sources[0].replace("DaskCluster(", "DaskCluster(processes=False, ")
    print(json.dumps([run(source, names) for source in sources]))


if __name__ == "__main__":
    main()
