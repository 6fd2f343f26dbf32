# A file of the contract, with what it lets pass.
version: 1
defaults: { prefix: "tk", ttl: 5 }
capture:
  enabled: true
  redaction: { mode: drop }
replay: { enabled: true, policies: a }
limiters:
  api:       { strategy: gcra, limit: 100, period: 1m, burst: 20, limt: 5 }
  monthly:   { strategy: quota, limit: 1000000, resetCadence: calendar-month, offsetMinutes: 60, period: 30d }
  leased:
    strategy: fixedWindow
    limit: 500.75
    period: 10s
    windowMs: 5000
    twoTier:
      batch: 25.5
      windowCoupled: true
      adaptive: true
  strict:
    strategy: slidingWindowLog
    limit: 2.5
    period: 1m
    burst: nonsense
    twoTier: { mode: strict, batch: 25, lowWater: lots }
  global:
    strategy: quota
    resetCadence: rolling
    limit: 10000
    period: 1m
    anchor: 500
    federated:
      batch: 64
      prefix: "tk:fed:global"
      region: 5
  tokens:
    strategy: gcra
    fleetBudget: { budget: 100000.9, windowMs: 60000, prefix: 7, window: 5 }
  tokens:
    fleetBudget: { budget: 5, budget: 7, windowMs: 060000 }
  checkout:
    strategy: gcra
    limit: 50
    period: 1s
    burst:
    prefix: null
    concurrency: { minLimit: 8.5, maxLimit: 8.5, rttWindow: 20.5, recalibration: true }
  idle:
    strategy: fixedWindow
    limit: 5
    windowMs: 1000
    twoTier: { batch: 1, returnIdleAfterMs: 0.5 }
  slots:
    concurrency:
  slots-limited:
    limit: 5
    concurrency:
something: { else: 1 }
