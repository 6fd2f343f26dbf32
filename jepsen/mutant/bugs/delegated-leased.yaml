about: grants leases of a delegated key
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: delegationEngine.recallForLease
    replace: d == nil
    code: d == nil || BUG
