"""Celery benchmarks: throughput compared with Redis (`speed.py`), and a crash test (`crashes.py`)."""
