# Plans, patterns and windows, under every kind of policy that has them.
policies:
  api:
    limit: 1000
    period: month
    plans: { pro: { limit: 100000 }, enterprise: { limit: 5000000 } }
    patterns: { "trial:*": { limit: 100 }, "10.0.0.0/8": { unlimited: true }, "2001:db8::/32": { limit: 10 } }
  search:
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
    plansFrom: search
    plans:
      free: {}
      staff: { unlimited: true }
      pro: { limit: 5000, windows: { second: { limit: 50, burst: 100 }, hour: { limit: 1000 } } }
    limit: 1000
    period: 1d
    blockFor: 15m
  bucket:
    strategy: tokenBucket
    limit: 1
    period: 1s
    burst: 10
    plans: { big: { burst: 100 } }
  tokens:
    limit: 1000
    period: 1m
    overdraft: true
    windows: { day: { limit: 50000, period: 1d } }
    plansFrom: tokens
    plans: { pro: { limit: 2000, windows: { day: { limit: 90000 } } } }
  tenants:
    limit: 1000
    period: 1m
    fairShare: true
    plans: { gold: { weight: 2.5 } }
  jobs:
    concurrency: { limit: 2, perKey: true }
    plansFrom: tokens
    plans: { pro: { limit: 8 } }
  global:
    limit: 1000
    period: 1m
    leasing: {}
    failOpen: false
    fleetLeases: true
    plansFrom: global
    plans: { pro: { limit: 2000 } }
  tiered:
    limit: 1000
    period: 1m
    leasing: { batch: 10 }
    plansFrom: tiered
    plans: { pro: { limit: 2000 } }
