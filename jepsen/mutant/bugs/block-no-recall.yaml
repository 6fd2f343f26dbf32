about: blocks a key or lowers its limit without recalling its leases
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: ledgerEngine.limitChanged
    replace: e.recallLeases(p, key)
    code: |
      if !BUG {
          e.recallLeases(p, key)
      }
