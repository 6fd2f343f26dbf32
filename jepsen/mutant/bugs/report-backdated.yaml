about: charges reported credits as of the beginning of the lease
models: [jepsen/model/real]
edits:
  - package: fsm
    declaration: rateEngine.recordReport
    before: counted :=
    code: |
      at := e.m.now
      if BUG {
          at = a.supply.Start
      }
  - package: fsm
    declaration: rateEngine.recordReport
    replace: a.have.Used, e.m.now)
    code: a.have.Used, at)
  - package: fsm
    declaration: rateEngine.recordReport
    replace: recordAssumed(a)), e.m.now)
    code: recordAssumed(a)), at)
