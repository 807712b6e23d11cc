"""Benchmarks of work queues (`queues.py`, `worker.py`) and of Celery (`speed.py`, `crashes.py`)."""
