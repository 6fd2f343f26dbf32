about: takes the state of a returned key without the root's own charges
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: delegator.merge
    after: root.advance(p, m.now)
    code: |
      if BUG {
          root.charged = 0
      }
