package rpc

import (
	"context"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/access"
)

// changeRoles is what the audit calls a change of the file that gives roles to callers.
const changeRoles = "roles"

// rolesPollInterval is how often a node looks whether that file gives others a role.
const rolesPollInterval = time.Second

// watchRoles keeps an audit record of each change of the roles in the file of this node since
// before, until ctx ends. Who edited the file is not known. If no record can be kept, it tries
// again: one record then has all that changed meanwhile.
func (a *Auditor) watchRoles(ctx context.Context, callers *access.Callers, before access.Snapshot) {
	if callers == nil {
		return
	}
	tick := time.NewTicker(rolesPollInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		now := callers.Snapshot()
		gone, given := now.Diff(before)
		if len(gone)+len(given) > 0 && !a.recordRoleChange(ctx, strings.Join(gone, "; "), strings.Join(given, "; ")) {
			continue
		}
		before = now
	}
}

func (a *Auditor) recordRoleChange(ctx context.Context, gone, given string) bool {
	ctx, cancel := context.WithTimeout(ctx, auditCommitTimeout)
	defer cancel()
	_, err := a.commit(ctx, a.newNote(ctx, Change{What: changeRoles, Before: gone, After: given}))
	return err == nil
}
