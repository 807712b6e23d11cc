"""Client connections: framing, backpressure and connection limits."""
