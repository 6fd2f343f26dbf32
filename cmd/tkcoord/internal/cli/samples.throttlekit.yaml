# Sample policies of `tkcoord dev`, see docs/policies.md. Each key under a policy is
# counted on its own.
version: 2
limiters:
  # Counted in windows, of which edges can hold a part.
  api:      { strategy: fixedWindow, limit: 1000, period: 10s }
  login:    { strategy: fixedWindow, limit: 5, period: 1m }
  monthly:  { strategy: quota, limit: 1000000, resetCadence: calendar-month }
  # Nodes decide from 500 credits at a time.
  leased:
    strategy: fixedWindow
    limit: 100000
    period: 10s
    twoTier: { batch: 500, lowWater: 100, windowCoupled: true, returnIdleAfterMs: 30000 }
  # One each 100 ms, and up to 20 at once.
  webhook:  { strategy: gcra, limit: 100, period: 10s, burst: 20 }
  uploads:  { strategy: tokenBucket, capacity: 50, refillPerSec: 2.5 }
  search:   { strategy: slidingWindow, limit: 100, period: 10s, buckets: 20 }
  # What cannot be known before it is spent.
  tokens:
    tokenBudget: { budget: 100000, windowMs: 3600000 }
  # One at a time: tkcoord lock deploy -- COMMAND
  deploy: { concurrency: { minLimit: 1, maxLimit: 1 } }
  # 20 at once, of all edges together: docs/concurrency.md
  db: { concurrency: { minLimit: 20, maxLimit: 20 } }
  # As many at once as the round trips allow, and 50 a second of each key.
  checkout:
    strategy: gcra
    limit: 50
    period: 1s
    concurrency: { minLimit: 4, maxLimit: 64 }
