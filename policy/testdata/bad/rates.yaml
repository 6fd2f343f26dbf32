limiters:
  gcra-nothing:
    strategy: gcra
  gcra-burst:
    strategy: gcra
    limit: 0.5
    period: 1s
  gcra-zero: { strategy: gcra, limit: 0, period: 0s, burst: 0.99 }
  gcra-words: { strategy: gcra, limit: many, period: soon, burst: null }
  gcra-ms: { strategy: gcra, limit: 5, windowMs: 1m }
  gcra-order: { strategy: gcra, limit: 5, periodMs: -1, windowMs: 60000 }
  bucket-nothing:
    strategy: tokenBucket
  bucket: { strategy: tokenBucket, capacity: 0, refillPerSec: -0.1 }
  sliding: { strategy: slidingWindow, limit: -1, period: 1m, buckets: 0 }
  sliding-2: { strategy: slidingWindow, limit: 1, period: 1m, buckets: 100001 }
  sliding-3: { strategy: slidingWindow, limit: 1, period: 1m, buckets: 2.5 }
  log: { strategy: slidingWindowLog, limit: 1e999, period: 1e999 }
  rolling:
    strategy: quota
    resetCadence: rolling
    windowMs: 5
  fixed: { strategy: fixedWindow, limit: 0.9, windowMs: 1000.5 }
  quota: { strategy: quota, limit: 0.9, resetCadence: calendar-day }
  quota-2: { strategy: quota, limit: 5, resetCadence: fixed, period: 1.5ms }
