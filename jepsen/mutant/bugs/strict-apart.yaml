about: makes strict checks ignore the credits that were granted to edges
edits:
  - package: fsm
    declaration: supply.left
    before: return max(0, s.capacity-b.Outstanding())
    code: |
      if BUG {
          taken, _ := b.WithoutHolder()
          return max(0, s.capacity-taken)
      }
