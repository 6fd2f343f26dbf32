package backup

import (
	"errors"

	"github.com/tkcoord/tkcoord/transport/store"
)

// Backups on the file system of the data directory must not take the space that the node needs. As that space runs out, the Writer
// first deletes its oldest files, and then pauses. A snapshot is the last thing that it gives up, because a snapshot replaces segments.

var errNoRoom = errors.New("the backups are paused, because they share a file system with the data directory, which needs the space")

// A spaceFactor is how much free space a use of the directory must leave, in multiples of what the node needs. That need includes
// two snapshots, so one fits between any two factors.
type spaceFactor int64

const (
	roomForSnapshots spaceFactor = iota + 1
	roomForFrames
	roomForOldFiles
)

// roomMargin is left in addition, in bytes. It exceeds a frame, and what a node needs to end its alarm about disk space.
const roomMargin = 16 << 20

// hasRoom reports whether the backups leave the node that much free space, or are on another file system.
func (w *Writer) hasRoom(factor spaceFactor) bool {
	disk := w.node.Disk()
	return disk.Size == 0 || disk.Available >= int64(factor)*disk.Needed+roomMargin || !w.sharesFreeSpace()
}

// sharesFreeSpace reports whether the directory has the same free space as the data directory. Device numbers would not tell, because
// the subvolumes of Btrfs and the datasets of ZFS have different ones.
func (w *Writer) sharesFreeSpace() bool {
	const tolerance = 1 << 20
	before, beforeErr := store.MeasureFileSystem(w.dataDir)
	own, err := store.MeasureFileSystem(w.cfg.Dir)
	after, afterErr := store.MeasureFileSystem(w.dataDir)
	isMeasured := errors.Join(beforeErr, err, afterErr) == nil
	return isMeasured && min(before.Free, after.Free)-tolerance <= own.Free && own.Free <= max(before.Free, after.Free)+tolerance
}
