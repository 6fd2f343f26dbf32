policies:
  monthly:
    strategy: quota
    limit: 1000
    resetCadence: calendar-month
    offsetMinutes: 60
    prefix: m
  bucket: { strategy: tokenBucket, capacity: 10, refillPerSec: 0.5 }
  tokens:
    fleetBudget: { budget: 100000, windowMs: 60000, prefix: team }
  leased:
    limit: 500
    windowMs: 10000
    twoTier: { batch: 25 }
  slots:
    concurrency:
      maxLimit: 64
      minLimit: 2
  plans:
    limit: 5
    period: 1m
    plans: { pro: { budget: 50 } }
