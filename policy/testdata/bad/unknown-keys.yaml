verison: 1
limits: {}
limiters:
  api:
    strategy: fixedwindow
    limt: 5
    priod: 1m
    windowsMs: 60000
    rate: 5
    Limit: 5
  far: { strategy: perMinute, limit: 0, period: 1 minute, offsetMinutes: x }
  monthly:
    strategy: quota
    limit: 5
    resetCadence: monthly
  weekly:
    strategy: quota
    limit: 5
    resetCadence: calender-week
    weekStartOn: 1
extra: {}
