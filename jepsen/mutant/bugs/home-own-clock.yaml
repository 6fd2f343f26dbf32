about: makes a home decide its keys by its own clock instead of the root's
models: [jepsen/model/tree]
edits:
  - package: escrow/region
    declaration: ParentState.HomeTime
    before: return
    code: |
      if BUG {
          return now
      }
