package membership

import "errors"

// These errors report a failed membership change. After any of them, the configuration is
// unchanged.
var (
	// ErrUnknownMember means that the server is not in the Raft configuration, is not known to
	// gossip, or, as the target of a leadership transfer, is not a voter.
	ErrUnknownMember = errors.New("no such server")

	// ErrQuorum means that fewer than a majority of the voters would be reachable after the change,
	// so no entry could be committed. A leadership transfer also fails with it if there is no other
	// voter.
	ErrQuorum = errors.New("would cost the cluster its majority")

	// ErrTransferFailed means that a leadership transfer failed, because the target is down, is too
	// far behind, or did not win an election in time.
	ErrTransferFailed = errors.New("leadership was not handed over")
)
