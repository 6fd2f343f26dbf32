about: denies a request with the reason LEASED_ELSEWHERE without recalling the leased credits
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
