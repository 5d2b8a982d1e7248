"""The Consul-compatible HTTP API for service discovery and registration."""
