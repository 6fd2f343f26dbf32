about: makes the root assume that a destroyed or recovered home has admitted nothing since its
  latest report
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: delegator.writeOff
    replace: m.regions.trustsReports(d.home, d.index)
    code: m.regions.trustsReports(d.home, d.index) || BUG
