"""A replicated PostgreSQL: its clients for the queue benchmark, and a fault drill (`drill.py`)."""
