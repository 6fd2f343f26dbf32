version: 2
policies:
  api: &api
    strategy: fixedWindow
    limit: 5
    period: 1m
  copy: *api
  merged:
    <<: *api
    limit: 6
  tagged: !!map { strategy: !!str fixedWindow, limit: 5, period: 1m }
  twice:
    strategy: fixedWindow
    limit: 5
    limit: 5
    period: 1m
    "limit": 7
  twice: {}
  __proto__: {}
  ok: { strategy: fixedWindow, limit: 5, period: 1m, constructor: 1 }
  [a, b]: {}
  ? {a: b}
  : {}
  &key anchored: {}
policies: {}
prototype: 1
