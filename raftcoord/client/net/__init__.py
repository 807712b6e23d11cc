"""Client connections: address resolution, handshake, reconnect backoff and standby connections."""
