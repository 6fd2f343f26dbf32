version: 2
policies:
  rate: {strategy: gcra, limit: 5, period: never}
  calendar: {limit: 0, period: never, timezone: Europe/Paris, billingPeriods: true, anchor: 5}
  shares: {limit: 5, period: never, fairShare: true}
  slots: {limit: 5, period: never, concurrency: {limit: 2}}
  blocks: {limit: 0, period: never, blockFor: 1m}
  sketch: {limit: 0, period: never, onMaxKeys: sketch}
  uncounted: {limit: 0, period: never, onMaxKeys: allow}
  leased: {limit: 0, period: never, leasing: {batch: 10}, fleetLeases: true}
  window: {limit: 5, period: 1s, windows: {credits: {limit: 0, period: never}}}
