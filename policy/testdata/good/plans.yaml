# Plans, patterns and windows are full YAML even in a file of version 1.
limiters:
  api:
    strategy: quota
    limit: 1000
    resetCadence: calendar-month
    plans: { pro: { limit: 100000 }, enterprise: { limit: 5000000 } }
    patterns: { "trial:*": { limit: 100 } }
  search:
    strategy: fixedWindow
    patterns:
      # A comment and an empty line.

      "eu:trial:*":
        limit: 1
      '*': { windows: { second: { unlimited: true } } }
    windows:
      second: { strategy: gcra, limit: 10, period: 1s }
      hour:
        strategy: slidingWindow
        limit: 100
        period: 1h
    plans:
      free: {}
      staff: { unlimited: true }
      pro: { limit: 5000, windows: { second: { limit: 50, burst: 100 }, hour: { limit: 1000 } } }
    limit: 1000
    period: 1d
    blockFor: 900000
  bucket:
    strategy: tokenBucket
    capacity: 10
    refillPerSec: 1
    plans: { big: { capacity: 100 } }
  tokens:
    tokenBudget: { budget: 1000, windowMs: 60000 }
    windows: { day: { tokenBudget: { budget: 50000, windowMs: 86400000 } } }
    plans: { pro: { budget: 2000, windows: { day: { budget: 90000 } } } }
  tenants:
    fairEscrow: { limit: 1000, windowMs: 60000 }
    plans: { gold: { weight: 2.5 } }
  jobs:
    concurrency: { minLimit: 2, maxLimit: 2, perKey: true }
    plans: { pro: { maxLimit: 8 } }
  global:
    strategy: fixedWindow
    limit: 1000
    period: 1m
    federated: {}
    plans: { pro: { limit: 2000 } }
  tiered:
    strategy: fixedWindow
    limit: 1000
    period: 1m
    twoTier: { batch: 10 }
    plans: { pro: { limit: 2000 } }
