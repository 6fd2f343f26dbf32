about: makes an edge start a lease when the response arrives instead of when the request is sent
edits:
  - package: edge
    declaration: Edge.endAttempt
    before: e.mu.Lock()
    code: |
      if BUG {
          sent = now
      }
  - package: edge
    declaration: Permit.renewLoop
    before: p.until.Store(
    code: |
      if BUG {
          now = e.now()
      }
