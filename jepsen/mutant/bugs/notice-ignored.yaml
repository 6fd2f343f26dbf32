about: makes an edge ignore recall notices
models: [jepsen/sim]
edits:
  - package: edge
    declaration: Edge.applyRecalls
    before: now := e.now()
    code: |
      if BUG {
          return
      }
