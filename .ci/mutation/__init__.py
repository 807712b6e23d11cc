"""`make mutate`: changes the product a little, again and again, and sees whether tests and simulation notice.

__main__      the command: which changes are judged
operators     the small changes that are made of a function; `effects` says whose order matters
functions     the functions of the product, and how a changed one takes its place
coverage_map  tests and seeds: what each of them reaches
subprocesses  the same for processes that tests start
runner        asks those who reach a change; `fork_pool` gives each change a process
report        what was found, and `equivalent.toml`: changes without an effect
"""
