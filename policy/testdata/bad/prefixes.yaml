defaults: { prefix: myapp }
limiters:
  one:   { strategy: fixedWindow, limit: 1, period: 1s }
  two:   { strategy: fixedWindow, limit: 1, period: 1s }
  three: { strategy: fixedWindow, limit: 1, period: 1s, prefix: shared }
  four:
    strategy: fixedWindow
    limit: 1
    period: 1s
    prefix: shared
  five:  { strategy: fixedWindow, limit: 1, period: 1s, prefix: seven }
  six:   { strategy: fixedWindow, limit: 1, period: 1s }
  seven: { strategy: fixedWindow, limit: 1, period: 1s, prefix: seven }
  eight: { strategy: fixedWindow, limit: 1, period: 1s }
