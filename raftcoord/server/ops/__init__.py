"""Monitoring: health and readiness probes, Prometheus metrics and replica status."""
