about: makes a restarted edge reuse the incarnation of its previous run
edits:
  - package: edge
    declaration: Edge.newIncarnation
    before: return
    code: |
      if BUG {
          return 1
      }
