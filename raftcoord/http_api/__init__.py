"""The HTTP API: a stateless gateway that gives programs in any language the objects of the Python clients.

The gateway is a client of the cluster. A lease or an idempotency key is a session on the replicas, so any
gateway can serve the next request, and a gateway can be killed at any time.
"""
