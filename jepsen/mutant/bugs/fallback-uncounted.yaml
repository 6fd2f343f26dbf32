about: makes a fallback count nothing of what it admits
edits:
  - package: fsm
    declaration: charging.substituteFallback
    after: '= fallback, 0, 0'
    code: |
      if BUG {
          q.cost = 0
      }
