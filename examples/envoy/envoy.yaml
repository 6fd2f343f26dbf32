admin:
  address: { socket_address: { address: 127.0.0.1, port_value: 9901 } }
static_resources:
  listeners:
  - address: { socket_address: { address: 127.0.0.1, port_value: 8080 } }
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: in
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes:
              - match: { prefix: / }
                route: { cluster: app }
              rate_limits:
              - actions: [ { request_headers: { header_name: x-user, descriptor_key: user } } ]
          http_filters:
          # 1. The filter that asks tkcoord.
          - name: tkcoord
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
              domain: edge
              stat_prefix: tkcoord
              timeout: 0.25s
              filter_enforced: { runtime_key: tkcoord.enforced, default_value: { numerator: 0 } }
              failure_mode_deny: false
              status_on_error: { code: ServiceUnavailable }
              rate_limit_service:
                transport_api_version: V3
                grpc_service:
                  envoy_grpc: { cluster_name: tkcoord }
                  retry_policy:
                    retry_on: connect-failure,refused-stream,reset
                    num_retries: 10
                    retry_back_off: { base_interval: 0.002s, max_interval: 10s }
          # While you move, your present ratelimit filter stays here.
          - name: envoy.filters.http.router
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
  - name: app
    load_assignment:
      cluster_name: app
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8000 } } }
  # 2. The nodes of tkcoord. In production, list all of them.
  - name: tkcoord
    connect_timeout: 0.5s
    load_assignment:
      cluster_name: tkcoord
      endpoints:
      - lb_endpoints:
        - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 7704 } } }
    health_checks:
    - grpc_health_check: {}
      timeout: 0.5s
      interval: 1s
      no_traffic_interval: 1s
      unhealthy_threshold: 2
      healthy_threshold: 1
    circuit_breakers: { thresholds: [ { max_retries: 1024 } ] }
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config:
          http2_protocol_options: { connection_keepalive: { interval: 2s, timeout: 2s } }
    # 3. Mutual TLS. Envoy cannot connect without alpn_protocols and tls_params.
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          alpn_protocols: [h2]
          tls_params: { tls_maximum_protocol_version: TLSv1_3 }
          tls_certificates:
          - certificate_chain: { filename: tls/client-envoy.pem }
            private_key: { filename: tls/client-envoy-key.pem }
          validation_context:
            trusted_ca: { filename: tls/ca.pem }
            match_typed_subject_alt_names:
            - { san_type: DNS, matcher: { suffix: .prod.tkcoord } }
