about: denies a request with the reason LIMIT if only leased credits are left
models: [jepsen/model/real, jepsen/sim]
edits:
  - package: fsm
    declaration: charging.mayRecall
    after: hasUnspentLeases()
    code: '&& !BUG'
  - package: fsm
    declaration: charging.recallForEach
    after: hasUnspentLeases()
    code: '&& !BUG'
  - package: fsm
    declaration: fairEngine.count
    after: hasUnspentLeases()
    code: '&& !BUG'
  - package: fsm
    declaration: leasedCredits.explainShortfall
    replace: missing > c.total
    code: missing > c.total || BUG
