about: makes a home use a delegation before it has the policy under which the root made it
models: [jepsen/model/tree]
edits:
  - package: fsm
    declaration: homeEngine.applyReply
    replace: e.install(&a.Delegations[i], hasPolicies)
    code: e.install(&a.Delegations[i], hasPolicies || BUG)
