about: makes a region delete an escrow when its own clock, not the root's, has passed the end of the
  window
edits:
  - package: escrow/region
    declaration: Escrow.Expired
    before: r, root :=
    code: |
      if BUG {
          return now >= e.Window().End
      }
