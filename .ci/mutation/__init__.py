"""`make mutate`: changes the product a little, again and again, and sees whether tests and simulation notice.

__main__    the command: which changes are judged
changes     the small changes that are made of a function; `effects` says whose order matters
functions   the functions of the product, and how a changed one takes its place
judges      tests and seeds: what each of them reaches
children    the same for processes that tests start
court       asks those who reach a change; `apart` gives each change a process
report      what was found, and `equivalent.toml`: changes without an effect
"""
