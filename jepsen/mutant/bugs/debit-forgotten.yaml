about: loses the debits of token budgets when a replica is restored from a snapshot
edits:
  - package: fsm
    declaration: readSnapshot
    before: return l.m, nil
    code: |
      if BUG {
          l.m.ledgers.forgetDebits()
      }
  - package: fsm
    declaration: ledgerEngine
    imports: [github.com/tkcoord/tkcoord/escrow, github.com/tkcoord/tkcoord/fsm/internal/cow]
    code: |
      // forgetDebits discards the debits under all policies with an overdraft.
      func (e *ledgerEngine) forgetDebits() {
          cow.EditAll(e.budgets, func(b *budget) {
              if p := e.m.editPolicy([]byte(e.m.names[b.policy])); p != nil && p.Overdraft {
                  b.uncount(&p.Counters, escrow.AllSpent)
                  b.setCorrections(corrections{})
              }
          })
      }
