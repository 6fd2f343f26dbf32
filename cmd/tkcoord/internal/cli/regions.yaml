# Sample policies of `tkcoord dev --regions`, see docs/operators/regions.md. Each limit is shared by all
# regions.
version: 2
policies:
  # Regions decide locally. A key's home region keeps half of the limit if it is cut off.
  api:     { limit: 1000, period: 5s, failOpen: false }
  # The root decides each check.
  login:   { strategy: gcra, limit: 5, period: 1m }
  tokens:  { limit: 100000, period: 1h, overdraft: true }
  tenants: { limit: 1000, period: 10s, fairShare: true }
  db:      { concurrency: { limit: 20 } }
  # A region that is cut off serves new keys too, under the fallback.
  visits:  { limit: 100, period: 1m, fallback: { limit: 20, period: 1m } }
