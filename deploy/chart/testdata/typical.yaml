# The values for rendered.yaml, whose commands TestChart in cmd/tkcoord runs.
image: {repository: registry.example.com/tkcoord}
bootstrap: {until: 2020-01-01}
tls: {certManager: {enabled: true, issuerRef: {name: tkcoord-ca}}}
callersSecret: tkcoord-callers
policies:
  files:
    limits.yaml: |
      version: 2
      policies:
        monthly: {limit: 3, period: 365d}
backup: {enabled: true, volume: {persistentVolumeClaim: {claimName: tkcoord-backups}}}
