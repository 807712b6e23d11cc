"""Mutation testing (`make mutate`): injects small bugs, and checks that tests or the simulation catch them.

__main__      the command line, and mutant selection
project       what is mutated and what is not, and the tests of each package
changes       finds the functions that `--changed` selects
operators     mutation operators; `effects` finds statements whose order does not matter
functions     finds the functions to mutate, and installs a mutant in the running process
coverage_map  records which lines each test and simulation seed covers
subprocesses  mutation and coverage in processes that tests start
runner        runs the checks that cover a mutant; `fork_pool` gives each mutant a process
report        results and scores; `equivalent.toml` lists the equivalent mutants
"""
