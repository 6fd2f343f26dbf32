about: lets the hold of a recovered root end while a home may still decide keys
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: Machine.extendHoldsForHomes
    replace: '!m.awaitsHomes()'
    code: '!m.awaitsHomes() || BUG'
