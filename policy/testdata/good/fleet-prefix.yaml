# b and c share one budget. The last one shares their prefix by its name.
version: 1
limiters:
  a: { strategy: gcra, limit: 1, period: 1s }
  b:
    fleetBudget: { budget: 10, windowMs: 60000, prefix: team }
  c:
    fleetBudget: { budget: 10, windowMs: 60000, prefix: team }
  team:
    fleetBudget: { budget: 20, windowMs: 60000 }
