about: lets a return add more units than the root has charged
models: [jepsen/model/tree]
edits:
  - package: policy/strategy
    declaration: Halves.Merge
    replace: units = min(units, float64(h.RootCosts))
    code: |
      if !BUG {
          units = min(units, float64(h.RootCosts))
      }
