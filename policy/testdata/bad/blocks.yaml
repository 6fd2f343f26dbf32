version: 1
capture: { enabled: true }
replay: { enabled: false }
limiters:
  fair:      { strategy: gcra }
  fair-1:
    fairEscrow:
      limit: 0
      weights: 3
      unit: x
  fair-2:
    federatedFairEscrow: { limit: 1000, windowMs: 60000 }
  fair-3:
    federatedFairEscrow: { limit: 1000, windowMs: 60000, key: fair-2 }
  both:
    twoTier: { mode: strict }
    federated: null
  all:
    tokenBudget: {}
    fleetBudget: {}
    concurrency: {}
  meter-1:
    tokenBudget: { budget: 100 }
  meter-2:
    fleetBudget: 100
  meter-3:
    fleetBudget: { budget: 0.5, windowMs: 1500.5, maxKeys: 0 }
  meter-4:
    tokenBudget:
  gcra-federated:
    strategy: gcra
    limit: 5
    period: 1m
    federated: { batch: 5 }
  monthly-federated:
    strategy: quota
    limit: 5
    resetCadence: calendar-month
    federated: {}
  federated:
    strategy: slidingWindow
    limit: 0.5
    windowMs: 0.5
    federated: { batch: 0, region: 5 }
  no-strategy:
    federated: {}
  no-batch:
    strategy: gcra
    limit: 5
    period: 1m
    twoTier: {}
  tier:
    strategy: fixedWindow
    limit: 5
    period: 1m
    twoTier: { mode: leased, batch: 0.9, lowWater: -1, windowCoupled: yes, returnIdleAfterMs: 1e12 }
  mode:
    strategy: fixedWindow
    limit: 5
    period: 1m
    twoTier: { mode: leasd, batch: 5 }
  tier-alone:
    twoTier: { mode: strict }
  concurrency-1:
    concurrency: { minLimit: 8, maxLimit: 7 }
  concurrency-2:
    concurrency: { minLimit: 0, maxLimit: 1000001, algorithm: vegas, rttWindow: 0.5, smoothing: 0, tolerance: 0.99, backoffRatio: 1 }
  concurrency-3:
    concurrency: { initialLimit: 3 }
  concurrency-4:
    concurrency: { minLimit: 600 }
  concurrency-5:
    strategy: sketch
    concurrency: { minLimit: "8" }
  concurrency-6:
    concurrency: 8
  leaky-tier:
    strategy: leakyBucket
    ratePerSec: 5
    maxQueueMs: 4000000
    twoTier: { batch: 5 }
