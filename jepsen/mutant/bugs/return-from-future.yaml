about: makes the root accept a key that its home has charged at a later time than the root's
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: delegator.isAhead
    replace: k.chargedAt > ops.m.now
    code: k.chargedAt > ops.m.now && !BUG
