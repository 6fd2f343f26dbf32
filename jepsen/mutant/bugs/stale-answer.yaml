about: takes any lease request for the answer to a recall, even if its holder still has credits
models: [jepsen/model/real]
edits:
  - package: escrow
    declaration: Ledger.RecordAnswer
    replace: a.Unspent() <= 0 || hasReported
    code: a.Unspent() <= 0 || hasReported || BUG
