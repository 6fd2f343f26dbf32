# Every kind of native policy, with every key except plans, patterns and windows, which are in plans.yaml.
version: 2
policies:
  login:    { limit: 5, period: 1m, blockFor: 15m, description: "Failed logins: five a minute" }
  plain-ms: { strategy: fixedWindow, limit: 1e3, period: 1500ms }
  spaced:   { limit: 7.0, period: "1.5 s", shadow: true }
  monthly:
    limit: 9007199254740991
    period: month
    timezone: "+01:00"   # Berlin in winter
    maxKeys: 5000
    onMaxKeys: deny
  billed:    { limit: 10, period: month, timezone: Europe/Paris, billingPeriods: true }
  weekly:    { limit: 10, period: week }
  sundays:   { limit: 10, period: week, weekStartsOn: sunday, timezone: "-05:00" }
  daily:     { limit: 10, period: day, timezone: "+14:00" }
  quarterly: { limit: 10, period: quarter }
  yearly:    { limit: 10, period: year, throttlekit: { strategy: quota } }
  fixed:
    limit: 10
    period: 7s
    anchor: 1700000000500
  before-1970: { limit: 10, period: 7000ms, anchor: -1 }
  rolling:  { strategy: slidingWindow, limit: 0.5, period: 1500.5ms, buckets: 6 }
  "quoted: name": { strategy: 'fixedWindow', limit: 1, period: 0.25d }
  api:      { strategy: gcra, limit: 100, period: 1m, burst: 20 }
  slow:     { strategy: gcra, limit: 0.5, period: 1h30m, burst: 1 }
  even:     { strategy: gcra, limit: 7, period: 333.25ms }
  tenth:    { strategy: gcra, limit: 7, period: 1.005s }
  bucket:   { strategy: tokenBucket, limit: 0.1, period: 1s, burst: 10 }
  tiny:     { strategy: tokenBucket, limit: 1e-8, period: 1s, burst: 1e-9 }
  leaky:    { strategy: leakyBucket, limit: 2.5, period: 1s, maxDelay: 1.5s }
  sliding:  { strategy: slidingWindow, limit: 8, period: 1m, buckets: 6 }
  tens:     { strategy: slidingWindow, limit: 8.5, period: 1m }
  log:      { strategy: slidingWindowLog, limit: 4, period: 10s }
  strict:   { strategy: gcra, limit: 5, period: 1s, cacheDenials: false, leasing: never }
  cached:   { limit: 5, period: 1s, cacheDenials: true, leasing: auto }
  leased:   { limit: 500, period: 10s, leasing: { batch: 25 } }
  leased-2:
    strategy: tokenBucket
    limit: 10
    period: 1s
    burst: 100
    maxKeys: 7
    leasing:
      batch: 25
      lowWater: 2.5
      returnIdleAfter: 30s
  learned:  { limit: 500, period: 10s, leasing: { sizing: eoq } }
  learned-2:
    limit: 500
    period: day
    leasing:
      batch: 25
      sizing: eoq-predicted
      orderCost: 0.5
      strandPenalty: 10
  global:   { limit: 10000, period: 1m, leasing: {}, failOpen: false, fleetLeases: true }
  global-2:
    limit: 10000
    period: 1m
    leasing: { batch: 64 }
    failOpen: false
    fleetLeases: true
    throttlekit: { strategy: slidingWindow, block: federated }
  global-3: { limit: 10000, period: 1m, leasing: { batch: 1 } }
  tokens:   { limit: 100000, period: 1m, overdraft: true }
  fleet:    { limit: 100000, period: 1m, overdraft: true, maxKeys: 100, counter: x }
  shares:   { limit: 1000, period: 1m, fairShare: true }
  slots:    { concurrency: { limit: 512, adaptive: { min: 4 } } }
  slots-2:  { concurrency: { limit: 8 } }
  estimated:
    concurrency:
      limit: 512
      heartbeat: 500ms
      onOutage: local
      adaptive: { min: 4, algorithm: gradient2, by: min }
  checkout:
    strategy: gcra
    limit: 50
    period: 1s
    concurrency:
      limit: 1000
      adaptive:
        min: 2
        initial: 10
        algorithm: aimd
        rttWindow: 20
        smoothing: 0.35
        tolerance: 1.5
        backoffRatio: 0.75
domains:
  shop:
    user: { policy: api, name: each, shadow: true }
    user=monitor: { unlimited: true, replaces: "each, other" }
    "path=/a%2Cb/*": { shared: true }
    "path=/a%2Cb/*,user": { deny: 1h }
