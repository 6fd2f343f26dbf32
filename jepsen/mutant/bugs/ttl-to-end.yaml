about: lets a lease TTL reach the end of its window, with no allowance for rounding
edits:
  - package: escrow
    declaration: Window.TTL
    before: return
    code: |
      if BUG {
          return max(0, min(w.End-now, maxTTL))
      }
