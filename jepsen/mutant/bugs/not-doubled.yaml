about: charges a cost only once to the half of a delegated key
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: half.charge
    replace: |
      h.doubled.add(x.policy, &x.limit, x.cost, now)
      h.doubled.add(x.policy, &x.limit, x.cost, now)
    code: |
      h.doubled.add(x.policy, &x.limit, x.cost, now)
      if !BUG {
          h.doubled.add(x.policy, &x.limit, x.cost, now)
      }
