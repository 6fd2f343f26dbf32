# Three nodes with TLS on one machine. docs/operators/deploy.md says how to start them.
x-node: &node
  image: tkcoord:${TKCOORD_VERSION:?the version of the image}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment: &settings
    TKCOORD_CLUSTER: prod
    TKCOORD_JOIN: tkcoord-a:7702,tkcoord-b:7702,tkcoord-c:7702
    TKCOORD_GRPC: ":7700"
    TKCOORD_RAFT: ":7701"
    TKCOORD_GOSSIP: ":7702"
    TKCOORD_HTTP: ":7703"
    TKCOORD_API: ":7705" # the HTTP API and the web console
    TKCOORD_TLS_CA: /tls/ca.pem
    TKCOORD_GOSSIP_KEY_FILE: /tls/gossip.key

# A health check passes while the cluster has a leader, and so not before the service init has run.
# Compose does not restart a container that is unhealthy.
services:
  tkcoord-a:
    <<: *node
    command: [serve, --node-id=a, --advertise=tkcoord-a, --tls-cert=/tls/node-a.pem, --tls-key=/tls/node-a-key.pem]
    volumes: ["./tls:/tls:ro", "a:/var/lib/tkcoord"]
    ports: ["127.0.0.1:7705:7705"]
    healthcheck: {test: [CMD, tkcoord, status, --addr=tkcoord-a, --tls-dir=/tls], interval: 10s, timeout: 15s}
  tkcoord-b:
    <<: *node
    command: [serve, --node-id=b, --advertise=tkcoord-b, --tls-cert=/tls/node-b.pem, --tls-key=/tls/node-b-key.pem]
    volumes: ["./tls:/tls:ro", "b:/var/lib/tkcoord"]
    ports: ["127.0.0.1:7715:7705"]
    healthcheck: {test: [CMD, tkcoord, status, --addr=tkcoord-b, --tls-dir=/tls], interval: 10s, timeout: 15s}
  tkcoord-c:
    <<: *node
    command: [serve, --node-id=c, --advertise=tkcoord-c, --tls-cert=/tls/node-c.pem, --tls-key=/tls/node-c-key.pem]
    volumes: ["./tls:/tls:ro", "c:/var/lib/tkcoord"]
    ports: ["127.0.0.1:7725:7705"]
    healthcheck: {test: [CMD, tkcoord, status, --addr=tkcoord-c, --tls-dir=/tls], interval: 10s, timeout: 15s}

  # Bootstraps the cluster: docker compose run --rm init. It never runs by itself: after a loss of
  # all volumes it would bootstrap a second cluster, which would grant every budget again.
  init:
    <<: *node
    profiles: [init]
    restart: "no"
    command: [init, tkcoord-a, tkcoord-b, tkcoord-c, --tls-dir=/tls]
    environment: {}
    volumes: ["./tls:/tls:ro"]

volumes: {a: {}, b: {}, c: {}}
