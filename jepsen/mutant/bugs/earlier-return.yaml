about: makes the root accept the return of an earlier delegation of a key
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: delegator.delegationOf
    replace: d.index != k.Index
    code: d.index != k.Index && !BUG
