about: delegates the keys of a leaky bucket
models: [jepsen/model/tree]
edits:
  - package: policy
    declaration: Policy.Delegates
    replace: '!isLeaky'
    code: (!isLeaky || BUG)
  - package: fsm
    declaration: policyState.hasHalves
    replace: p.Strategy != policy.LeakyBucket
    code: (p.Strategy != policy.LeakyBucket || BUG)
