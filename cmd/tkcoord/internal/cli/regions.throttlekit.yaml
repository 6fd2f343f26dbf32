# Sample policies of `tkcoord dev --regions`, see docs/guides/regions.md. Each limit is shared by all
# regions.
version: 2
limiters:
  # Regions decide locally. A region that is cut off keeps a tenth of the limit.
  api:     { strategy: fixedWindow, limit: 1000, period: 5s, federated: { regionMinimum: 0.1 } }
  # The root decides each check.
  login:   { strategy: gcra, limit: 5, period: 1m }
  tokens:  { fleetBudget: { budget: 100000, windowMs: 3600000 } }
  tenants: { federatedFairEscrow: { limit: 1000, windowMs: 10000 } }
  db:      { concurrency: { minLimit: 20, maxLimit: 20 } }
