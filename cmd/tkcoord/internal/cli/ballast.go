package cli

// ballastBytes is the size of the ballast, and so the most garbage that it adds to a node's memory.
const ballastBytes = 32 << 20

// newBallast returns memory that makes garbage collections rarer for as long as it is reachable. A
// node's live heap is often only a few MiB, so the collector would run after every few thousand calls.
// Under a small CPU quota each run stalls the process for several periods, which delays renewals. The
// ballast is never touched or scanned, and Go has no setting for a minimum heap. newBallast returns nil
// if the operator has tuned the collector.
func newBallast(getenv func(string) string) []byte {
	if getenv("GOGC") != "" || getenv("GOMEMLIMIT") != "" {
		return nil
	}
	return make([]byte, ballastBytes)
}
