version: 2
policies:
  # The partner allows 5 calls in any second, and 100 in any minute.
  partner:
    strategy: leakyBucket
    limit: 5
    period: 1200ms
    maxDelay: 30s
    windows:
      quota: { strategy: slidingWindowLog, limit: 100, period: 61s }
