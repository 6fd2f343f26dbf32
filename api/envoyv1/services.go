package envoyv1

// These are the service names and full method names that Envoy calls.
const (
	RateLimitService = "envoy.service.ratelimit.v3.RateLimitService"
	ShouldRateLimit  = "/" + RateLimitService + "/ShouldRateLimit" // RateLimitRequest → RateLimitResponse

	QuotaService = "envoy.service.rate_limit_quota.v3.RateLimitQuotaService"
	StreamQuotas = "/" + QuotaService + "/StreamRateLimitQuotas" // UsageReports ⇄ QuotaResponse
)

// These names belong to the xDS service of Envoy Gateway's controller.
const (
	DiscoveryService = "envoy.service.discovery.v3.AggregatedDiscoveryService"
	StreamResources  = "/" + DiscoveryService + "/StreamAggregatedResources" // DiscoveryRequest ⇄ DiscoveryResponse

	// DomainConfigType is the type URL of the resources that are decoded as DomainConfig.
	DomainConfigType = "type.googleapis.com/ratelimit.config.ratelimit.v3.RateLimitConfig"
)
