package service

import (
	"context"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/access"
)

// changeRoles is the Change.Action for an edit of the file that assigns roles to callers.
const changeRoles = "roles"

// rolesPollInterval is how often a node checks whether the role assignments have changed.
const rolesPollInterval = time.Second

// watchRoles writes an audit record whenever this node's role assignments change, until ctx ends.
// before is the initial state. The records name no caller, because the node cannot know who edited
// the file. If a record cannot be committed, watchRoles retries, and the next record covers all
// changes since the last one.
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
		removed, added := now.Diff(before)
		if len(removed)+len(added) > 0 && !a.recordRoleChange(ctx, strings.Join(removed, "; "), strings.Join(added, "; ")) {
			continue
		}
		before = now
	}
}

func (a *Auditor) recordRoleChange(ctx context.Context, removed, added string) bool {
	ctx, cancel := context.WithTimeout(ctx, auditCommitTimeout)
	defer cancel()
	_, err := a.commit(ctx, a.newNote(ctx, Change{Action: changeRoles, Before: removed, After: added}))
	return err == nil
}
