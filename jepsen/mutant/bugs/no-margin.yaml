about: makes an edge spend credits for the whole TTL, with no margin for clock drift
edits:
  - package: clock
    declaration: Rates.Usable
    before: n := int64(ttl)
    code: |
      if BUG {
          return Nanos(ttl) * NanosPerMilli
      }
