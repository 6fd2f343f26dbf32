about: drops the root's top-ups when a key returns
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: ledgerEngine.adoptWindow
    before: case !from.live
    code: |
      case from.live && BUG:
          b.setCorrections(corrections{b.debt(), escrow.Adjustments{Forgiven: b.adjustments().Forgiven}})
