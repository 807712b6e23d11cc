"""What the brokers for Celery and Dramatiq share. Neither library is imported here."""
