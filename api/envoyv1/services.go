package envoyv1

// These are the service name and the full method name that Envoy calls.
const (
	RateLimitService = "envoy.service.ratelimit.v3.RateLimitService"
	ShouldRateLimit  = "/" + RateLimitService + "/ShouldRateLimit" // RateLimitRequest → RateLimitResponse
)

// These names belong to the xDS service of Envoy Gateway's controller.
const (
	DiscoveryService = "envoy.service.discovery.v3.AggregatedDiscoveryService"
	StreamResources  = "/" + DiscoveryService + "/StreamAggregatedResources" // DiscoveryRequest ⇄ DiscoveryResponse

	// DomainConfigType is the type URL of the resources that are decoded as DomainConfig.
	DomainConfigType = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig"
)
