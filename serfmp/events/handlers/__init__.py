"""Queues and runs a worker's handlers for each event.

Start with the `dispatcher` module. It records each invocation (`ledger`), queues it (`lanes`), starts it (`runner`),
and passes on the result (`retries`, `query_answers`, `history`).
"""
