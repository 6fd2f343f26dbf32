about: keeps a region that is cut off from using its fallbacks
edits:
  - package: fsm
    declaration: state.UsesFallbacks
    before: parentReplies :=
    code: |
      if BUG {
          return false
      }
