about: evicts a tenant together with its usage to make space for other tenants
edits:
  - package: escrow/fair
    declaration: Allocator.Take
    before: left := q.Limit - p.granted
    code: |
      if BUG && q.Cost > q.Limit-p.granted {
          p.Remove(a)
          *a = Account{}
          p.activate(a, q)
      }
