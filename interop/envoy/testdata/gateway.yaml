# The resources of TestGateway, which replaces the words in capitals.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: { name: eg }
spec: { controllerName: gateway.envoyproxy.io/gatewayclass-controller }
---
apiVersion: v1
kind: Secret
metadata: { name: envoy, namespace: envoy-gateway-system }
type: kubernetes.io/tls
data: { ca.crt: CA_CRT, tls.crt: TLS_CRT, tls.key: TLS_KEY }
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: { name: eg, namespace: default }
spec:
  gatewayClassName: eg
  listeners: [ { name: http, protocol: HTTP, port: 10080 } ]
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: Backend
metadata: { name: backend, namespace: default }
spec:
  endpoints: [ { ip: { address: 127.0.0.1, port: BACKEND_PORT } } ]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: api, namespace: default }
spec:
  parentRefs: [ { name: eg } ]
  rules:
  - matches: [ { path: { type: Exact, value: /api } } ]
    backendRefs: [ { group: gateway.envoyproxy.io, kind: Backend, name: backend } ]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: cidr, namespace: default }
spec:
  parentRefs: [ { name: eg } ]
  rules:
  - matches: [ { path: { type: Exact, value: /cidr } } ]
    backendRefs: [ { group: gateway.envoyproxy.io, kind: Backend, name: backend } ]
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata: { name: cidr, namespace: default }
spec:
  targetRefs: [ { group: gateway.networking.k8s.io, kind: HTTPRoute, name: cidr } ]
  rateLimit:
    global:
      rules:
      - clientSelectors: [ { sourceCIDR: { type: Distinct, value: 127.0.0.0/8 } } ]
        limit: { requests: 3, unit: Day }
      - limit: { requests: 100, unit: Week }
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: shared, namespace: default }
spec:
  parentRefs: [ { name: eg } ]
  rules:
  - matches: [ { path: { type: Exact, value: /shared } }, { path: { type: Exact, value: /shared-too } } ]
    backendRefs: [ { group: gateway.envoyproxy.io, kind: Backend, name: backend } ]
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata: { name: shared, namespace: default }
spec:
  targetRefs: [ { group: gateway.networking.k8s.io, kind: HTTPRoute, name: shared } ]
  rateLimit:
    global:
      rules:
      - clientSelectors: [ { headers: [ { name: x-user, type: Distinct } ] } ]
        limit: { requests: 2, unit: Day }
        shared: true
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: override, namespace: default }
spec:
  parentRefs: [ { name: eg } ]
  rules:
  - matches: [ { path: { type: Exact, value: /override } } ]
    backendRefs: [ { group: gateway.envoyproxy.io, kind: Backend, name: backend } ]
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata: { name: override, namespace: default }
spec:
  targetRefs: [ { group: gateway.networking.k8s.io, kind: HTTPRoute, name: override } ]
  rateLimit:
    global:
      rules:
      - clientSelectors: [ { headers: [ { name: x-user, type: Distinct } ] } ]
        limit: { requests: 1, unit: Month, fromMetadata: { namespace: test, key: limit } }
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: llm, namespace: default }
spec:
  parentRefs: [ { name: eg } ]
  rules:
  - matches: [ { path: { type: Exact, value: /llm } } ]
    backendRefs: [ { group: gateway.envoyproxy.io, kind: Backend, name: backend } ]
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata: { name: llm, namespace: default }
spec:
  targetRefs: [ { group: gateway.networking.k8s.io, kind: HTTPRoute, name: llm } ]
  rateLimit:
    global:
      rules:
      - clientSelectors: [ { headers: [ { name: x-user, type: Distinct } ] } ]
        limit: { requests: 1000, unit: Day }
        cost:   # `from: Number` makes the file provider of Envoy Gateway 1.9.0 panic
          request: { from: Metadata, metadata: { namespace: test, key: zero } }
          response: { from: Metadata, metadata: { namespace: test, key: tokens } }
---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: EnvoyExtensionPolicy
metadata: { name: metadata, namespace: default }
spec:
  targetRefs:
  - { group: gateway.networking.k8s.io, kind: HTTPRoute, name: llm }
  - { group: gateway.networking.k8s.io, kind: HTTPRoute, name: override }
  lua:
  - type: Inline
    inline: |
      function envoy_on_request(h)
        h:streamInfo():dynamicMetadata():set("test", "zero", 0)
        h:streamInfo():dynamicMetadata():set("test", "limit", {requests_per_unit = 4, unit = "DAY"})
      end
      function envoy_on_response(h)
        h:streamInfo():dynamicMetadata():set("test", "tokens", tonumber(h:headers():get("x-tokens") or "0"))
      end
