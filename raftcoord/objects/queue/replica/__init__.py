"""The replicated state of queues. It is pure; start with `state.py`."""
