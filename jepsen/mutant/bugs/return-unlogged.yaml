about: lets a home decide a key whose return it has sent, as a new leader would if the return were
  not in the log
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: homeEngine.isUsable
    replace: h.isReturning
    code: h.isReturning && !BUG
