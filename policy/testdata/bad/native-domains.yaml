policies:
  taken/: { limit: 5, period: 1m }
domains:
  taken: {}
  word: user
  shop:
    number: 5
    typo: { polcy: api }
    both: { policy: api, unlimited: true }
    plan: { plan: pro }
    deny: { deny: 60 }
    shared: { policy: api, shared: true }
    metadata: { policy: api, metadata: "[]" }
    itself: { name: a, replaces: a }
    "=value": {}
    a=b: {}
    a_b: {}
