about: makes the root believe a recovered region that says that it never had a key
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: delegator.acceptReturn
    replace: d.session != x.session
    code: d.session != x.session && !BUG
