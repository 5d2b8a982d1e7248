"""Takes an event through the queues of a worker to the end of its runs.

`dispatcher` makes an `invocation` for each matching handler, notes it in the `ledger` and puts it into `lanes`.
`runner` starts it with an executor. Its `results` go to `retries`, `query_answers` and `history`.
"""
