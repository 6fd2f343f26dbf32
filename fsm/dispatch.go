package fsm

import "fmt"

// A commandSpec describes one kind of Command for the machine.
type commandSpec struct {
	kind             Kind
	since            Format // the first format that has it; 0 is OldestFormat
	allowsIdempotent bool   // it may be in a Once
	allowsAudited    bool   // it may be in an Audited
	nonceLen         int    // how many of its last bytes are random, and differ each time it is tried
	read             func(*reader) Command
	skip             func(*reader) // reads it without executing it
	// run executes it, and fills in a zero Result. An error means that it cannot be read. If the command is
	// refused, that is in the Result.
	run func(*Machine, *reader, *Result) error
	// expect reads it before its turn, and tells tables which records it will need, see readAhead. It reports
	// false if it has not read all of it. It may be nil.
	expect func(*Machine, *reader) bool
}

// newCommandSpec returns the row of a command that is read as a V and then executed.
// The strings of a V may be part of the entry. whole makes a Command of it.
func newCommandSpec[V any](k Kind, read func(*reader) V, toCommand func(V) Command, run func(*Machine, V) Result) commandSpec {
	return commandSpec{
		kind: k,
		read: func(r *reader) Command { return toCommand(read(r)) },
		skip: func(r *reader) { read(r) },
		run: func(m *Machine, r *reader, res *Result) error {
			v := read(r)
			if r.err != nil {
				return r.err
			}
			*res = run(m, v)
			return nil
		},
	}
}

// asCommand is whole for commands that are read as a Command.
func asCommand[C Command](c C) Command { return c }

// allowIdempotent marks a command that may be in a Once.
func allowIdempotent(c commandSpec) commandSpec {
	c.allowsIdempotent = true
	return c
}

// allowAudited marks a command that a person may ask for, so that it may be in an Audited.
func allowAudited(c commandSpec) commandSpec {
	c.allowsAudited = true
	return c
}

// commands are the rows of all commands, by kind. Those without a run do not exist.
var commands = func() (all [256]commandSpec) {
	for _, c := range commandList {
		if all[c.kind].run != nil {
			panic(fmt.Sprintf("fsm: command kind %d is there twice", c.kind))
		}
		c.since = max(c.since, OldestFormat)
		all[c.kind] = c
	}
	return all
}()

// command reads the kind of a command and returns its row. It returns nil if
// the format does not have it.
func (r *reader) command() *commandSpec {
	k := Kind(r.u8())
	if r.err != nil {
		return nil
	}
	switch c := &r.commands[k]; {
	case c.run == nil:
		r.failOn(fmt.Errorf("command kind %d is unknown to this version", k))
	case c.since > r.format:
		r.fail(fmt.Sprintf("command kind %d is not in log format %d", k, r.format))
	default:
		return c
	}
	return nil
}

// skip reads one command and drops it.
func (r *reader) skip() {
	if c := r.command(); c != nil {
		c.skip(r)
	}
}

// decodeCommand reads one command.
func (r *reader) decodeCommand() (Command, error) {
	c := r.command()
	if c == nil {
		return nil, r.err
	}
	whole := c.read(r)
	return whole, r.err
}

// MinFormat returns the first format that has a command. The level of a cluster
// must be at least that before the command is proposed.
func MinFormat(c Command) Format {
	if once, ok := c.(*Idempotent); ok {
		return max(commands[KindIdempotent].since, MinFormat(once.Command))
	}
	if a, ok := c.(*Audited); ok && a.Command != nil {
		return max(commands[KindAudited].since, MinFormat(a.Command))
	}
	return commands[c.kind()].since
}
