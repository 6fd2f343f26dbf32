package mutant

// Mistakes in what Envoys are assigned. The fault suite has no Envoys, so the simulation in server/envoy/quota
// must find these: go test ./server/envoy/quota -long -run Active.
const (
	BucketResent Name = "bucket-resent"  // an Envoy for which nothing is left is sent its last bucket again
	SettleEarly  Name = "settle-early"   // a bucket counts as replaced after one report
	TTLRoundedUp Name = "ttl-rounded-up" // the ttl of an assignment is rounded up to whole seconds
)
