policies:
  sizes:
    limit: 10
    period: 1m
    plans:
      zero: { limit: 0, weight: 2 }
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
  tenants:
    limit: 10
    period: 1s
    fairShare: true
    patterns: { gold: { limit: 5 }, tin: { weight: 0 }, iron: { weight: 1.2345 }, 10.0.0.0/33: { weight: 2 } }
  slots:
    concurrency: { limit: 2 }
    plans: { pro: { limit: 5 } }
  many-slots:
    concurrency: { limit: 2, perKey: true }
    plans: { pro: { limit: 1000001 } }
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
      leaky: { strategy: leakyBucket, limit: 1, period: 1s, maxDelay: 0s }
      overdraft: { limit: 10, period: 1s, overdraft: true }
      keys: { strategy: gcra, limit: 10, period: 1s, maxKeys: 5 }
      short: { limit: 10 }
  eight-windows:
    limit: 10
    period: 1s
    windows: { a: {}, b: {}, c: {}, d: {}, e: {}, f: {}, g: {}, h: {} }
  window-sizes:
    strategy: gcra
    limit: 10
    period: 1s
    windows: { hour: { limit: 100, period: 1h } }
    plans:
      typo: { windows: { huor: { limit: 1 } } }
      burst: { windows: { hour: { burst: 1 } } }
      both: { unlimited: true, windows: { hour: { limit: 1 } } }
      slow: { limit: 1, burst: 1000000000 }
