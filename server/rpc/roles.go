package rpc

import (
	"context"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/access"
)

// changeRoles is what the audit calls a change of the file that gives roles to callers.
const changeRoles = "roles"

// rolesEvery is how often a node looks whether that file gives others a role.
const rolesEvery = time.Second

// followRoles keeps an audit record of each change of the roles in the file of this node since
// before, until ctx ends. Who edited the file is not known. If no record can be kept, it tries
// again: one record then has all that changed meanwhile.
func (a *Auditor) followRoles(ctx context.Context, callers *access.Callers, before access.Snapshot) {
	if callers == nil {
		return
	}
	tick := time.NewTicker(rolesEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		now := callers.Snapshot()
		gone, given := now.Diff(before)
		if len(gone)+len(given) > 0 && !a.keptRoles(ctx, strings.Join(gone, "; "), strings.Join(given, "; ")) {
			continue
		}
		before = now
	}
}

func (a *Auditor) keptRoles(ctx context.Context, gone, given string) bool {
	ctx, cancel := context.WithTimeout(ctx, keepTimeout)
	defer cancel()
	_, err := a.keep(ctx, a.note(ctx, Change{What: changeRoles, Before: gone, After: given}))
	return err == nil
}
