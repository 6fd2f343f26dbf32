package fsm

import "fmt"

// A command describes one kind of Command for the machine.
type command struct {
	kind    Kind
	since   Format // the first format that has it; 0 is OldestFormat
	once    bool   // it may be in a Once
	audited bool   // it may be in an Audited
	nonce   int    // how many of its last bytes are random, and differ each time it is tried
	read    func(*reader) Command
	skip    func(*reader) // reads it without executing it
	// run executes it, and fills in a zero Result. An error means that it cannot be read. If the command is
	// refused, that is in the Result.
	run func(*Machine, *reader, *Result) error
	// expect reads it before its turn, and tells tables which records it will need, see readAhead. It reports
	// false if it has not read all of it. It may be nil.
	expect func(*Machine, *reader) bool
}

// commandOf returns the row of a command that is read as a V and then executed.
// The strings of a V may be part of the entry. whole makes a Command of it.
func commandOf[V any](k Kind, read func(*reader) V, whole func(V) Command, run func(*Machine, V) Result) command {
	return command{
		kind: k,
		read: func(r *reader) Command { return whole(read(r)) },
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

// itself is whole for commands that are read as a Command.
func itself[C Command](c C) Command { return c }

// countable marks a command that may be in a Once.
func countable(c command) command {
	c.once = true
	return c
}

// byHand marks a command that a person may ask for, so that it may be in an Audited.
func byHand(c command) command {
	c.audited = true
	return c
}

// commands are the rows of all commands, by kind. Those without a run do not exist.
var commands = func() (all [256]command) {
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
func (r *reader) command() *command {
	k := Kind(r.u8())
	if r.err != nil {
		return nil
	}
	switch c := &r.commands[k]; {
	case c.run == nil:
		r.accept(fmt.Errorf("command kind %d is unknown to this version", k))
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

// wholeCommand reads one command.
func (r *reader) wholeCommand() (Command, error) {
	c := r.command()
	if c == nil {
		return nil, r.err
	}
	whole := c.read(r)
	return whole, r.err
}

// Since returns the first format that has a command. The level of a cluster
// must be at least that before the command is proposed.
func Since(c Command) Format {
	if once, ok := c.(*Once); ok {
		return max(commands[KindOnce].since, Since(once.Do))
	}
	if a, ok := c.(*Audited); ok && a.Command != nil {
		return max(commands[KindAudited].since, Since(a.Command))
	}
	return commands[c.kind()].since
}
