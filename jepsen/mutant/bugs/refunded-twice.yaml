about: lets a repeated settlement give the difference back again
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: reservationEngine.closeWith
    replace: r.state, r.estimates, r.claims = state, costs, nil
    code: |
      if !BUG {
          r.state, r.estimates, r.claims = state, costs, nil
      }
  - package: fsm
    declaration: reservationEngine.closeWith
    replace: if r.hasExpired
    code: if r.hasExpired || BUG
