"""Runs event handlers: queues, ledger, executors. Imports `process` and the packages below it."""
