//go:build faults

package cli

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"syscall"

	"github.com/hashicorp/raft"
	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// The fault suite runs a binary that is built with the faults tag. In that binary another process
// can make the clocks and the log store fail. It must not be used in production.

// A fullDisk is a log store whose writes fail with ENOSPC while the fault file says that the disk
// is full.
type fullDisk struct {
	store.LogFile
	full func() bool
}

func (d fullDisk) write(do func() error) error {
	if d.full() {
		return syscall.ENOSPC
	}
	return do()
}

func (d fullDisk) StoreLog(l *raft.Log) error {
	return d.write(func() error { return d.LogFile.StoreLog(l) })
}

func (d fullDisk) StoreLogs(l []*raft.Log) error {
	return d.write(func() error { return d.LogFile.StoreLogs(l) })
}

func (d fullDisk) DeleteRange(low, high uint64) error {
	return d.write(func() error { return d.LogFile.DeleteRange(low, high) })
}

func (d fullDisk) Set(k, v []byte) error {
	return d.write(func() error { return d.LogFile.Set(k, v) })
}

func (d fullDisk) SetUint64(k []byte, v uint64) error {
	return d.write(func() error { return d.LogFile.SetUint64(k, v) })
}

type faultOptions struct {
	faultFile   string // written by the fault suite
	segmentSize int    // replaces store.Config.SegmentSize unless it is 0
}

func registerFaults(f *pflag.FlagSet, o *serveOptions) {
	f.StringVar(&o.faultFile, "fault-file", "", "`file` that says how this node's clocks and log store fail")
	_ = f.MarkHidden("fault-file") // fails only for a flag that is not defined
	f.IntVar(&o.segmentSize, "fault-segment-size", 0, "`bytes` in a segment of the log")
	_ = f.MarkHidden("fault-segment-size")
}

// injectFaults makes the node's clocks, delays and log store follow the fault file. An invalid file
// terminates the process, because the suite would otherwise count a fault that was never injected
// as survived.
func injectFaults(o *serveOptions, n *transport.NodeConfig) error {
	if o.faultFile == "" {
		return nil
	}
	s, err := faulthook.Open(o.faultFile)
	if err != nil {
		return fmt.Errorf("--fault-file: %w", err)
	}
	n.Clocks = transport.Clocks{Monotonic: s.Monotonic, Wall: s.Wall}
	n.Delay = s.Delay
	n.OpenDisk = func(c store.Config) (store.Disk, error) {
		c.SegmentSize = cmp.Or(o.segmentSize, c.SegmentSize)
		d, err := store.OpenFiles(c)
		if err == nil {
			d.Log = fullDisk{d.Log, s.Full}
		}
		return d, err
	}
	go func() { // runs until the process exits
		if err := s.Run(context.Background()); err != nil {
			fmt.Fprintln(os.Stderr, "tkcoord:", err)
			os.Exit(exitFailed)
		}
	}()
	return nil
}
