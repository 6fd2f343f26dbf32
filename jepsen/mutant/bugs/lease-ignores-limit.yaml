about: leases the policy's limit to a key that has its own
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: ledgerEngine.findSupply
    before: mayBeInSketch :=
    code: |
      if BUG {
          e.setSupply(&a.supply, a.state, &keyLimit{}, b, e.m.now)
      }
