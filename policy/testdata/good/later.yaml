# Blocks that this version serves in part.
version: 1
limiters:
  tenants:
    fairEscrow:
      limit: 1000.5
      windowMs: 60000
      maxKeys: 500
      costRoom: false
      weights:
        gold: 3
        silver: 1
      weight: 2
  regions:
    federatedFairEscrow: { limit: 10, windowMs: 1000, region: eu, key: pool }
  others:
    federatedFairEscrow: { limit: 10, windowMs: 1000, key: pool, prefix: p }
  slots:
    strategy: gcra
    limit: 5
    period: 1s
    distributedConcurrency: { minLimit: 8, maxLimit: 8, aggregate: min, heartbeatMs: 500 }
