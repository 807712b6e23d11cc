"""Celery on raftcoord and on Redis: how fast it is (`speed.py`), and what crashes do (`crashes.py`)."""
