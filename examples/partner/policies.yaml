version: 2
policies:
  # The partner allows 5 calls in any second, 100 in any minute, and 10,000 a day in UTC.
  partner:
    strategy: leakyBucket
    limit: 5
    period: 1200ms
    maxDelay: 30s
    windows:
      quota: { strategy: slidingWindowLog, limit: 100, period: 62s }
      daily: { limit: 9990, period: day, timezone: UTC }
