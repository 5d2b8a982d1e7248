"""Queues and runs event handlers. Depends on `serfmp.process` and lower layers."""
