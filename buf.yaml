version: v2
modules:
  - path: api/proto
lint:
  use: [STANDARD]
  except: [SERVICE_SUFFIX] # services are named after their purpose, without a suffix
breaking:
  use: [WIRE_JSON]
