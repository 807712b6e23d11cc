"""The client wire protocol: frames, value serialization, object names, operations and status codes.

The package is sans-I/O: it never opens a socket, reads a clock or logs. The client, the server and the state
machine all share these definitions.
"""
