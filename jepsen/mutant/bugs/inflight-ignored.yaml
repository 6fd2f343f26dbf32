about: ignores an edge's in-flight count, so that capacity that the edge uses beyond its share is
  granted to others
edits:
  - package: fsm
    declaration: concurrencyEngine.applyReport
    after: ttl := config.ShareTTL()
    code: |
      if BUG {
          u.InUse = 0
      }
