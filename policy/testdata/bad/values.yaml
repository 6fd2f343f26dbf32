version: 3
defaults: { prefix: 7, prefx: x }
limiters:
  fraction:   { strategy: fixedWindow, limit: 2.5, period: 1m }
  zero:       { strategy: fixedWindow, limit: 0, period: 0 }
  negative:   { strategy: fixedWindow, limit: -1, windowMs: -5 }
  too-large:  { strategy: fixedWindow, limit: 9007199254740992, period: 3661d }
  just-above: { strategy: fixedWindow, limit: 9007199254740991.4, period: 316224000000.5 }
  huge:       { strategy: fixedWindow, limit: 1e99999999, period: 1e400 }
  text:       { strategy: fixedWindow, limit: "5", period: 1 minute }
  octal:      { strategy: fixedWindow, limit: 010, period: 0x10 }
  odd:        { strategy: fixedWindow, limit: 1_000, period: -1s }
  split-ms:   { strategy: fixedWindow, limit: 1, period: 0.5ms }
  quoted-ms:  { strategy: fixedWindow, limit: 1, windowMs: "500" }
  long:       { strategy: fixedWindow, limit: 1, period: 00000000000000000000000000000000000000000000000000000000000000000000000001s }
  null-limit:
    strategy: fixedWindow
    limit:
    period: ~
  bool:
    strategy: yes
    limit: true
    period: [1m]
    maxKeys: {}
    prefix: null
  keys:       { strategy: fixedWindow, limit: 1, period: 1s, maxKeys: 100000001 }
  offset:     { strategy: quota, limit: 1, resetCadence: calendar-day, offsetMinutes: 841 }
  weekday:    { strategy: quota, limit: 1, resetCadence: calendar-week, weekStartsOn: 7 }
  anchor:     { strategy: quota, limit: 1, resetCadence: fixed, period: 1s, anchor: 0.5 }
