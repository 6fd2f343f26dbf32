# Keys that are valid by themselves, but not together.
policies:
  unused:
    limit: 5
    period: 1m
    burst: 10
    timezone: UTC
    leasing: { batch: 5, orderCost: 20 }
  month: { limit: 5, period: month, weekStartsOn: monday, anchor: 5 }
  learned-rate: { strategy: gcra, limit: 5, period: 1m, leasing: { sizing: eoq } }
  rate:
    strategy: gcra
    limit: 5
    period: 1m
    counter: team
  fleet-rate: { strategy: gcra, limit: 5, period: 1m, fleetLeases: true }
  leased-windows:
    limit: 10
    period: 1s
    leasing: {}
    fleetLeases: true
    windows: { hour: { limit: 100, period: 1h } }
  leased-leaky: { strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 1s, leasing: { batch: 5 } }
  billed: { limit: 5, period: month, billingPeriods: true, counter: team }
  refill: { strategy: tokenBucket, limit: 1, period: 1d, burst: 3661 }
  shares:
    limit: 5
    period: day
    fairShare: true
    blockFor: 1m
    leasing: {}
  blocking-leaky: { strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 1s, blockFor: 1m }
  blocking-fallback:
    limit: 5
    period: 1s
    fallback: { strategy: leakyBucket, limit: 5, period: 1s, maxDelay: 1s, blockFor: 1m }
