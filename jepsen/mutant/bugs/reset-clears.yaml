about: makes a reset replace the key's ledger with an empty one
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: ledgerEngine.adjust
    before: e.updateCapacity(p, k, b)
    code: |
      if BUG && c.Kind == Reset {
          e.openWindow(p, at, e.m.tableKey(p.id, k.key), b, &from)
      }
