package mutant

// These mutants affect the quota assignments for Envoys. The fault suite runs no Envoys, so the
// simulation in server/envoy/quota must detect them.
const (
	// BucketResent sends an Envoy its last token bucket again when no credits are left for it.
	BucketResent Name = "bucket-resent"
	// SettleEarly treats a token bucket as replaced after a single usage report.
	SettleEarly Name = "settle-early"
	// TTLRoundedUp rounds the TTL of an assignment up to whole seconds.
	TTLRoundedUp Name = "ttl-rounded-up"
)
