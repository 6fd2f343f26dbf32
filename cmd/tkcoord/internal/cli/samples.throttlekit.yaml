# Sample policies of `tkcoord dev`, see docs/reference/policies.md. Each key under a policy is
# counted on its own.
version: 2
limiters:
  # Counted in windows, from which edges can lease credits.
  api:      { strategy: fixedWindow, limit: 1000, period: 10s }
  login:    { strategy: fixedWindow, limit: 5, period: 1m }
  monthly:  { strategy: quota, limit: 1000000, resetCadence: calendar-month }
  # Nodes lease 500 credits at a time and decide locally.
  leased:
    strategy: fixedWindow
    limit: 100000
    period: 10s
    twoTier: { batch: 500, lowWater: 100, windowCoupled: true, returnIdleAfterMs: 30000 }
  # One request every 100 ms, with bursts of up to 20.
  webhook:  { strategy: gcra, limit: 100, period: 10s, burst: 20 }
  uploads:  { strategy: tokenBucket, capacity: 50, refillPerSec: 2.5 }
  search:   { strategy: slidingWindow, limit: 100, period: 10s, buckets: 20 }
  # For costs that are known only after the request.
  tokens:
    tokenBudget: { budget: 100000, windowMs: 3600000 }
  # One at a time: tkcoord lock deploy -- COMMAND
  deploy: { concurrency: { minLimit: 1, maxLimit: 1 } }
  # 20 requests in flight across all edges: docs/guides/concurrency.md
  db: { concurrency: { minLimit: 20, maxLimit: 20 } }
  # A concurrency limit that adapts to latency, and 50 requests per second for each key.
  checkout:
    strategy: gcra
    limit: 50
    period: 1s
    concurrency: { minLimit: 4, maxLimit: 64 }
