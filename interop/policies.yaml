# The policies that the clients are tested against: every kind that is served, in a
# file that the reference accepts. Periods are long, so that no budget refills and
# no window ends while the suites run, unless a test case needs that.
#
# Slots have no key, so each client has its own concurrency policies. The last part
# of a policy's name is the name of the client.
version: 1
limiters:
  # Plain rates.
  gcra:    { strategy: gcra, limit: 10, period: 1000s, burst: 5 }
  bucket:  { strategy: tokenBucket, capacity: 10, refillPerSec: 0.01 }
  window:  { strategy: fixedWindow, limit: 5, period: 1h }
  sliding: { strategy: slidingWindow, limit: 8, period: 1h, buckets: 6 }
  log:     { strategy: slidingWindowLog, limit: 4, period: 1h }
  daily:   { strategy: quota, limit: 10, resetCadence: calendar-day }
  weekly:  { strategy: quota, limit: 10, resetCadence: calendar-week, weekStartsOn: 0 }
  monthly: { strategy: quota, limit: 10, resetCadence: calendar-month, offsetMinutes: 60 }
  fixed:   { strategy: quota, limit: 10, resetCadence: fixed, period: 1h, anchor: 500 }
  rolling: { strategy: quota, limit: 8, resetCadence: rolling, period: 1h, buckets: 6 }
  short:   { strategy: fixedWindow, limit: 1, period: 2500ms }

  # Two tiers.
  strict:
    strategy: gcra
    limit: 10
    period: 1000s
    burst: 5
    twoTier: { mode: strict }
  cached:
    strategy: fixedWindow
    limit: 2
    period: 1h
    twoTier: { mode: cached-deny }
  leased:
    strategy: fixedWindow
    limit: 100
    period: 1h
    twoTier: { batch: 10, windowCoupled: true }

  # Leased to callers.
  fleet:
    strategy: fixedWindow
    limit: 100
    period: 1h
    federated: { batch: 10 }

  # Meters.
  tokens:
    tokenBudget: { budget: 10, windowMs: 3600000 }
  fleet-tokens:
    fleetBudget: { budget: 10, windowMs: 3600000 }

  # Slots, alone and with a rate.
  slots-sync:
    concurrency: { minLimit: 2, maxLimit: 2 }
  slots-async:
    concurrency: { minLimit: 2, maxLimit: 2 }
  slots-node:
    concurrency: { minLimit: 2, maxLimit: 2 }
  slots-grpcurl:
    concurrency: { minLimit: 2, maxLimit: 2 }
  unified-sync:
    strategy: fixedWindow
    limit: 2
    period: 1h
    concurrency: { minLimit: 4, maxLimit: 4 }
  unified-async:
    strategy: fixedWindow
    limit: 2
    period: 1h
    concurrency: { minLimit: 4, maxLimit: 4 }
  unified-node:
    strategy: fixedWindow
    limit: 2
    period: 1h
    concurrency: { minLimit: 4, maxLimit: 4 }
  unified-grpcurl:
    strategy: fixedWindow
    limit: 2
    period: 1h
    concurrency: { minLimit: 4, maxLimit: 4 }
  held-sync:
    concurrency: { minLimit: 1, maxLimit: 1 }
  held-async:
    concurrency: { minLimit: 1, maxLimit: 1 }

  # Policies that the Monitor tests observe.
  watched-sync:    { strategy: fixedWindow, limit: 1, period: 1h }
  watched-async:   { strategy: fixedWindow, limit: 1, period: 1h }
  watched-node:    { strategy: fixedWindow, limit: 1, period: 1h }
  watched-grpcurl: { strategy: fixedWindow, limit: 1, period: 1h }

  # Policies that all clients share while leaders are killed; see lanes.go.
  shared-window: { strategy: fixedWindow, limit: 1500, period: 1h }
  shared-gcra:   { strategy: gcra, limit: 1, period: 1h, burst: 1500 }
  shared-tokens:
    fleetBudget: { budget: 1500, windowMs: 3600000 }
  shared-fleet:
    strategy: fixedWindow
    limit: 1500
    period: 1h
    federated: { batch: 10 }
  shared-leased:
    strategy: fixedWindow
    limit: 1500
    period: 1h
    twoTier: { batch: 20, windowCoupled: true }
  shared-slots:
    concurrency: { minLimit: 3, maxLimit: 3 }
  beside-limiters:
    distributedConcurrency: { minLimit: 9, maxLimit: 9 }
