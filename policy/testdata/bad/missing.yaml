limiters:
  nothing: {}
  no-limit:
    strategy: fixedWindow
    period: 1m
  no-period:
    strategy: fixedWindow
    limit: 5
  no-cadence:
    strategy: quota
    limit: 5
  no-quota-period: { strategy: quota, limit: 5, resetCadence: fixed }
  empty:
  word: fast
