# Values that are missing or out of range in a native file.
version: 1
policies:
  nothing:   {}
  empty:
  word:      fast
  fraction:  { limit: 2.5, period: 1m }
  negative:  { limit: -1, period: -1s }
  too-large: { limit: 9007199254740992, period: 3661d }
  text:      { limit: "5", period: 1 minute }
  octal:     { limit: 010, period: 60 }
  null-keys: { limit: 5, period: 1m, shadow: ~ }
  types:     { limit: true, period: [1m], description: 5, overdraft: yes, maxKeys: {}, counter: 7 }
  options:   { limit: 5, period: 1m, maxKeys: 100000001, onMaxKeys: evict, leasing: false }
  calendar:  { limit: 5, period: week, weekStartsOn: 7, timezone: "+15:00" }
  anchor:    { limit: 5, period: 1s, anchor: 0.5 }
  strategy:  { strategy: perMinute, limit: 5, period: 1m }
  gcra:      { strategy: gcra, limit: 0.5, period: 0s }
  sliding:   { strategy: slidingWindow, limit: 0, period: month, buckets: 100001 }
  buckets:   { strategy: slidingWindow, limit: 5, period: 1ms, buckets: 100 }
  leaky:     { strategy: leakyBucket, limit: 5, period: 1s }
  sizing:    { limit: 5, period: 1m, leasing: { sizing: EOQ } }
  prices:    { limit: 5, period: 1m, leasing: { sizing: eoq, orderCost: 0, strandPenalty: 1e10 } }
  batch:     { limit: 5, period: 1m, leasing: { batch: 0.5, lowWater: -1, returnIdleAfter: 3661d } }
  origin:    { limit: 5, period: 1m, throttlekit: { block: meter } }
  typos:     { limit: 5, period: 1m, shadw: true, rate: 5 }
