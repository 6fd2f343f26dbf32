limiters:
  sizes:
    strategy: fixedWindow
    limit: 10
    period: 1m
    plans:
      zero: { limit: 0 }
      negative: { limit: -1 }
      huge: { limit: 1e30 }
      fraction: { limit: 1.5 }
      number: 100
      typo: { limt: 5 }
      period: { limit: 5, period: 1h }
      burst: { burst: 5 }
      weight: { weight: 2 }
      both: { unlimited: true, limit: 5 }
      window: { windows: { second: { limit: 1 } } }
      "": { limit: 5 }
    patterns: [a, b]
  twice:
    tokenBudget: { budget: 10, windowMs: 1000 }
    plans: { pro: { limit: 5, budget: 6 } }
  slots:
    concurrency: { minLimit: 2, maxLimit: 2 }
    plans: { pro: { limit: 5 } }
  blocked-slots:
    concurrency: {}
    blockFor: 1m
  only-windows:
    windows:
      second: { strategy: gcra, limit: 10, period: 1s }
  windows:
    strategy: gcra
    limit: 10
    period: 1s
    blockFor: soon
    windows:
      a@b: { strategy: gcra, limit: 10, period: 1s }
      leaky: { strategy: leakyBucket, ratePerSec: 1, maxQueueMs: 0 }
      meter: { tokenBudget: { budget: 10, windowMs: 1000 } }
      keys: { strategy: gcra, limit: 10, period: 1s, maxKeys: 5 }
      short: { limit: 10 }
  window-sizes:
    strategy: gcra
    limit: 10
    period: 1s
    windows: { hour: { strategy: fixedWindow, limit: 100, period: 1h } }
    plans:
      typo: { windows: { huor: { limit: 1 } } }
      burst: { windows: { hour: { burst: 1 } } }
      both: { unlimited: true, windows: { hour: { limit: 1 } } }
  federated:
    strategy: fixedWindow
    limit: 10
    period: 1s
    federated: {}
    windows: { hour: { strategy: fixedWindow, limit: 100, period: 1h } }
