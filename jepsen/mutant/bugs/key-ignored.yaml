about: ignores idempotency keys, so that a retried call counts again
edits:
  - package: server/route
    declaration: Call.makeIdempotent
    replace: c.idempotencyKey == ""
    code: c.idempotencyKey == "" || BUG
