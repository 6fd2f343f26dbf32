about: makes a region use its fallbacks although it reaches its parent
edits:
  - package: fsm
    declaration: state.UsesFallbacks
    before: parentReplies :=
    code: |
      if BUG {
          return e.hasParent()
      }
