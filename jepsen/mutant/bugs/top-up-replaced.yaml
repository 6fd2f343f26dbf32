about: drops the root's top-ups when a key returns
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: ledgerEngine.adoptWindow
    before: if from := e.supplyOf
    code: |
      if BUG && e.supplyOf(p, k, b, e.m.now).live {
          b.setCorrections(corrections{b.debt(), escrow.Adjustments{Forgiven: b.adjustments().Forgiven}})
      }
