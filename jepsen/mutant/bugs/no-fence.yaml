about: lets an edge that gets no responses keep using its share of a concurrency limit
edits:
  - package: edge
    declaration: concurrencyKey.publish
    before: o.epoch.Load().until.Store(int64(h.Deadline))
    code: |
      if BUG && h.Deadline > 0 {
          h.Deadline = never
      }
