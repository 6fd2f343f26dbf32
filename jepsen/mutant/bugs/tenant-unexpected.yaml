about: holds nothing back for the tenants that were active in the previous window
edits:
  - package: escrow/fair
    declaration: expectedWeight
    before: return weight
    code: |
      if BUG {
          return 0
      }
