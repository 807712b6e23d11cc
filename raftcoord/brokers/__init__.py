"""Code shared by the Celery and Dramatiq brokers. It imports neither library."""
