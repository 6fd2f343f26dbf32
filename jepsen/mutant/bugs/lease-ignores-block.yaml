about: grants and renews the leases of a blocked key
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: ledgerEngine.settleRequest
    replace: e.m.keys.isBlocked(p, a.key, e.m.now)
    code: e.m.keys.isBlocked(p, a.key, e.m.now) && !BUG
