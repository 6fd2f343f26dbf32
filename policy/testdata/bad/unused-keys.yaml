limiters:
  window:
    strategy: fixedWindow
    limit: 5
    period: 1m
    burst: 10
    periodMs: 60000
    resetCadence: fixed
    anchor: 5
  month:
    strategy: quota
    limit: 5
    resetCadence: calendar-month
    period: 30d
    weekStartsOn: 1
    anchor: 5
  fixed: { strategy: quota, limit: 5, resetCadence: fixed, windowMs: 5, period: 1s, offsetMinutes: 60, buckets: 3 }
  differ: { strategy: fixedWindow, limit: 5, period: 1m, windowMs: 30000 }
  differ-quota: { strategy: quota, limit: 5, resetCadence: fixed, period: 1m, periodMs: 30000 }
