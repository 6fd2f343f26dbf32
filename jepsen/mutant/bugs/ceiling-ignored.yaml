about: lets a home admit half of a limit that has risen since the delegation
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: homeEngine.applyHalf
    before: fits, retry := l.test(
    code: |
      if BUG {
          l.ceiling = x.unitsAtOnce()
      }
