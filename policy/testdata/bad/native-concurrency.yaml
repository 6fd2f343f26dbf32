policies:
  number:   { concurrency: 8 }
  no-limit: { concurrency: {} }
  values:   { concurrency: { limit: 1000001, perKey: 1, heartbeat: 100ms, onOutage: open, adaptive: true } }
  bounds:   { concurrency: { limit: 8, adaptive: { min: 9, initial: 9, algorithm: aimd, by: mean } } }
  tuning:
    concurrency:
      limit: 8
      adaptive: { algorithm: vegas, rttWindow: 0.5, smoothing: 0, tolerance: 0.99, backoffRatio: 1 }
  probing:   { concurrency: { limit: 8, adaptive: { tolerance: 1.2, by: min, rttWindow: 5 } } }
  per-key:   { concurrency: { limit: 8, perKey: true, adaptive: {} } }
  misplaced: { concurrency: { limit: 8, algorithm: aimd } }
  half-rate: { limit: 5, concurrency: { limit: 8 } }
  leaky:     { strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 1s, concurrency: { limit: 8 } }
  shares:    { limit: 5, period: 1s, fairShare: true, concurrency: { limit: 8 } }
  options:
    concurrency: { limit: 8 }
    blockFor: 1m
    overdraft: true
    cacheDenials: false
    failOpen: false
    leasing: never
