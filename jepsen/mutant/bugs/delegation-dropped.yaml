about: makes the root forget a delegation when the key's policy changes
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: delegator.review
    before: 'case m.regionNamed(d.home) == nil:'
    code: |
      case BUG && !m.isCurrentDelegation(m.lookUpPolicy([]byte(d.policy)), d.version, len(d.halves)):
          e.replace(tableKey, nil)
