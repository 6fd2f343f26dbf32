//go:build faults

package cli

import (
	"context"
	"fmt"
	"os"
	"syscall"

	"github.com/hashicorp/raft"
	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/internal/faulthook"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A program built with the faults tag is one that the fault suite runs: its
// clocks and its log store can be made to fail from outside. It is not for use.

// A fullDisk refuses writes while the fault file says so.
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
	faultFile string // file that the suite writes
}

func registerFaults(f *pflag.FlagSet, o *serveOptions) {
	f.StringVar(&o.faultFile, "fault-file", "", "`file` that says how this node's clocks and log store fail")
	_ = f.MarkHidden("fault-file") // fails only for a flag that is not defined
}

// injectFaults lets the fault file stand between the node and its clocks and
// store. A file that turns out wrong ends the process: a fault that was asked
// for and not injected would count as survived.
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
		d, err := store.OpenFiles(c)
		if err == nil {
			d.Log = fullDisk{d.Log, s.Full}
		}
		return d, err
	}
	go func() { // for the life of the process
		if err := s.Run(context.Background()); err != nil {
			fmt.Fprintln(os.Stderr, "tkcoord:", err)
			os.Exit(exitFailed)
		}
	}()
	return nil
}
