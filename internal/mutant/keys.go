package mutant

// These mutants affect the limits of single keys under policies that no workload of the fault suite
// changes. The model checker must detect them.
const (
	// BucketNotConverted reads the state of a bucket as if the key's present limit had written it, so
	// that a change of the limit changes the units in use.
	BucketNotConverted Name = "bucket-not-converted"
	// LeasedForgiven lets a reset or a refund of a token budget forgive tokens that holders can
	// still return.
	LeasedForgiven Name = "leased-forgiven"
)
