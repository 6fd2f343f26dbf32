# Every strategy, cadence and block of ThrottleKit, without anything that causes a warning.
version: 1
defaults: {}
limiters:
  login:    { strategy: fixedWindow, limit: 5, period: 1m }
  plain-ms: { strategy: fixedWindow, limit: 1e3, windowMs: 1500 }
  agree:    { strategy: fixedWindow, limit: 7.0, period: "1.5 s", windowMs: 1500 }
  monthly:
    strategy: quota
    limit: 9007199254740991
    resetCadence: calendar-month
    offsetMinutes: 60   # Berlin in winter
  weekly:   { strategy: quota, limit: 10, resetCadence: calendar-week }
  sundays:  { strategy: quota, limit: 10, resetCadence: calendar-week, weekStartsOn: 0, offsetMinutes: -300 }
  daily:    { strategy: quota, limit: 10, resetCadence: calendar-day, offsetMinutes: 840 }
  fixed:    { strategy: quota, limit: 10, resetCadence: fixed, period: 7s, anchor: 1700000000500 }
  before-1970: { strategy: quota, limit: 10, resetCadence: fixed, periodMs: 7000, anchor: -1 }
  rolling:  { strategy: quota, limit: 0.5, resetCadence: rolling, periodMs: 1500.5, buckets: 6 }
  api:      { strategy: gcra, limit: 100, period: 1m, burst: 20 }
  slow:     { strategy: gcra, limit: 0.5, periodMs: 1000, burst: 1 }
  even:     { strategy: gcra, limit: 7, windowMs: 333.25 }
  tenth:    { strategy: gcra, limit: 7, period: 1.005s }
  bucket:   { strategy: tokenBucket, capacity: 10, refillPerSec: 0.1 }
  tiny:     { strategy: tokenBucket, capacity: 1e-9, refillPerSec: 1e-8 }
  leaky:    { strategy: leakyBucket, ratePerSec: 2.5, maxQueueMs: 1500 }
  sliding:  { strategy: slidingWindow, limit: 8, windowMs: 60000, buckets: 6 }
  tens:     { strategy: slidingWindow, limit: 8.5, period: 1m }
  log:      { strategy: slidingWindowLog, limit: 4, period: 10s }
  strict:
    strategy: gcra
    limit: 5
    period: 1s
    twoTier: { mode: strict }
  cached:
    strategy: fixedWindow
    limit: 5
    period: 1s
    twoTier: { mode: cached-deny }
  leased:
    strategy: tokenBucket
    capacity: 100
    refillPerSec: 10
    twoTier: { mode: leased, batch: 25, lowWater: 2.5, windowCoupled: true, returnIdleAfterMs: 30000 }
  global:
    strategy: fixedWindow
    limit: 10000
    period: 1m
    federated: {}
  global-2:
    strategy: slidingWindow
    limit: 10000
    windowMs: 60000
    federated: { region: eu, batch: 64, prefix: "tk:fed:global" }
  global-3:
    strategy: quota
    limit: 10000
    resetCadence: fixed
    periodMs: 60000
    federated: { batch: 1 }
  tokens:
    tokenBudget: { budget: 100000, windowMs: 60000 }
  fleet:
    fleetBudget: { budget: 100000, windowMs: 60000, maxKeys: 100, prefix: x }
  fleet-2:
    fleetBudget: { budget: 100000, windowMs: 60000, prefix: login }
  tenants:
    fairEscrow:
      limit: 1000
      windowMs: 60000
      weights: { gold: 3, tin: 0.5 }
  regions:
    federatedFairEscrow: { limit: 1000, windowMs: 60000, region: eu }
  slots:
    concurrency: {}
  slots-2:
    concurrency: { minLimit: 8, maxLimit: 8 }
  estimated:
    distributedConcurrency: { aggregate: min, heartbeatMs: 500, onCoordinatorOutage: local-only }
  checkout:
    strategy: gcra
    limit: 50
    period: 1s
    concurrency:
      minLimit: 2
      maxLimit: 1000
      initialLimit: 10
      algorithm: aimd
      rttWindow: 20
      smoothing: 0.35
      tolerance: 1.5
      backoffRatio: 0.75
