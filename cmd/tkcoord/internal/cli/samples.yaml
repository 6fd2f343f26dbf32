# Sample policies of `tkcoord dev`, see docs/reference/policies.md. Each key under a policy is
# counted on its own.
version: 2
policies:
  # Counted in windows, from which edges can lease credits.
  api:      { limit: 1000, period: 10s }
  login:    { limit: 5, period: 1m }
  # A calendar period, which is leased only if the policy asks for that.
  monthly:  { limit: 1000000, period: month }
  # Nodes lease 500 credits at a time and decide locally.
  leased:
    limit: 100000
    period: 10s
    leasing: { batch: 500, lowWater: 100, returnIdleAfter: 30s }
  # One request every 100 ms, with bursts of up to 20.
  webhook:  { strategy: gcra, limit: 100, period: 10s, burst: 20 }
  uploads:  { strategy: tokenBucket, limit: 150, period: 1m, burst: 50 }
  search:   { strategy: slidingWindow, limit: 100, period: 10s, buckets: 20 }
  # For costs that are known only after the request.
  tokens:   { limit: 100000, period: 1h, overdraft: true }
  # One at a time: tkcoord lock deploy -- COMMAND
  deploy:   { concurrency: { limit: 1 } }
  # 20 requests in flight across all edges: docs/developers/concurrency.md
  db:       { concurrency: { limit: 20 } }
  # A concurrency limit that adapts to latency, and 50 requests per second for each key.
  checkout:
    strategy: gcra
    limit: 50
    period: 1s
    concurrency: { limit: 64, adaptive: { min: 4 } }
