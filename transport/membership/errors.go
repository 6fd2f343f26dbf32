package membership

import "errors"

// Errors of changes to the membership. After any of them, nothing was changed.
var (
	// ErrUnknownMember: the server is not in the cluster, or gossip does not know
	// it.
	ErrUnknownMember = errors.New("no such server")

	// ErrQuorum: after the change no majority of voters would answer, so nothing
	// could be committed any more.
	ErrQuorum = errors.New("would cost the cluster its majority")

	// ErrNotHandedOver: no other voter took leadership over. It is down, too far
	// behind, or did not win an election in time.
	ErrNotHandedOver = errors.New("leadership was not handed over")

	// ErrTransferring: another transfer of leadership is under way.
	ErrTransferring = errors.New("leadership is being handed over already")
)
