about: resets a key without recalling its leases first
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: AdjustKey.needsReports
    replace: c.NoWait
    code: c.NoWait || BUG
