package transport

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// viewPollInterval is how often AwaitRoomForView looks at the open views.
const viewPollInterval = 20 * time.Millisecond

// AwaitRoomForView waits until the node has the memory for another view of the state (see fsm.Machine.HasRoomForView), or fails with
// the error of ctx. Meanwhile snapshots and digests do not pause, so that they release their views soon. Call it before each Freeze that
// a caller can cause.
func (r *Replica) AwaitRoomForView(ctx context.Context) error {
	if r.hasRoomForView() {
		return nil
	}
	r.waitingViews.Add(1)
	defer r.waitingViews.Add(-1)
	ticker := time.NewTicker(viewPollInterval)
	defer ticker.Stop()
	for !r.hasRoomForView() {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-ticker.C:
		}
	}
	return nil
}

func (r *Replica) hasRoomForView() (hasRoom bool) {
	r.Query(func(m *fsm.Machine) { hasRoom = m.HasRoomForView() })
	return hasRoom
}

// StateBytes returns the estimated memory of the state, and the maximum state size, in bytes. Both are 0 before the bootstrap.
func (r *Replica) StateBytes() (used, maxSize int64) {
	r.Query(func(m *fsm.Machine) { used, maxSize = int64(m.StateBytes()), int64(m.Settings().MaxStateBytes) })
	return used, maxSize
}
