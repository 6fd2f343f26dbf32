version: 2
policies:
  credits: {limit: 0, period: never}
  sketch: {limit: 5, period: month, then: credits, onMaxKeys: sketch}
  uncounted: {limit: 5, period: month, journal: true, onMaxKeys: allow}
  leased: {limit: 5, period: month, billingPeriods: true, leasing: {}, fleetLeases: true}
  window: {limit: 5, period: 1s, onMaxKeys: sketch, windows: {month: {limit: 9, period: month, billingPeriods: true}}}
  annual: {limit: 5, period: year, billingPeriods: true}
