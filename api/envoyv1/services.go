package envoyv1

// These are the service names and full method names that Envoy calls.
const (
	RateLimitService = "envoy.service.ratelimit.v3.RateLimitService"
	ShouldRateLimit  = "/" + RateLimitService + "/ShouldRateLimit" // RateLimitRequest → RateLimitResponse

	QuotaService = "envoy.service.rate_limit_quota.v3.RateLimitQuotaService"
	StreamQuotas = "/" + QuotaService + "/StreamRateLimitQuotas" // UsageReports ⇄ QuotaResponse
)
