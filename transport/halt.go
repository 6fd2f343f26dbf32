package transport

import (
	"fmt"
	"runtime/debug"

	"github.com/hashicorp/raft"
	"github.com/tkcoord/tkcoord/fsm"
)

// A HaltError reports that the state machine cannot apply a log entry. The state may then have a
// part of the entry's effects, and must not be used any more. It wraps fsm.ErrHalt.
type HaltError struct {
	Index uint64
	Err   error  // its message includes the index
	Stack string // where the state machine panicked; empty if it returned an error
}

func (e *HaltError) Error() string { return e.Err.Error() }
func (e *HaltError) Unwrap() error { return e.Err }

// applyEntry applies a command entry, which must not be void (see fsm.IsVoid). If results is true,
// the outcome includes the result of each command. Every error is a *HaltError, also after a panic:
// the operator needs the index to recover a cluster whose replicas all halt.
func applyEntry(m *fsm.Machine, l *raft.Log, results bool) (out fsm.Outcome, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = &HaltError{l.Index, fmt.Errorf("%w: entry %d: panic: %v", fsm.ErrHalt, l.Index, p), string(debug.Stack())}
		}
	}()
	out, err = m.Apply(l.Index, l.Data, results)
	if err != nil {
		return out, &HaltError{Index: l.Index, Err: err}
	}
	return out, nil
}
