"""The client side of queues: handles, claims and the worker loop."""
