package fsm

import "fmt"

// A commandSpec tells the machine how to decode and execute one kind of Command. Its functions read the
// command's fields, but leave the end of its optional fields to withEndOfFields.
type commandSpec struct {
	kind Kind
	// since is the first log format that has the command. 0 means OldestFormat.
	since Format
	// allowsIdempotent is true if the command may be wrapped in an Idempotent or a Sequenced.
	allowsIdempotent bool
	// allowsAudited is true if the command may be wrapped in an Audited.
	allowsAudited bool
	// usesCallerRoom is true if the command may create records that count against its caller's part of
	// a bound, or if the journal names its caller. Only such a command may be wrapped in an OnBehalf.
	usesCallerRoom bool
	// countDecisions returns how many decisions the encoded command asks for, without advancing the
	// reader. It is nil for commands that never have more than a few.
	countDecisions func(reader) int
	// isUnchargedDenial reports whether the command that has just run has denied its whole request and has charged
	// nothing. The Result has neither Err nor Wait. It is nil for commands that are never denied.
	isUnchargedDenial func(*Machine, *Result) bool
	// read decodes the command.
	read func(*reader) Command
	// skip advances the reader past the command without executing it.
	skip func(*reader)
	// run decodes and executes the command, and fills in a zero Result. It returns an error only if
	// the command cannot be decoded. A refusal is reported in Result.Err.
	run func(*Machine, *reader, *Result) error
	// expect decodes the command ahead of its execution, and tells the tables which records to
	// prefetch; see Machine.readAhead. It returns false if it did not read the whole command. It
	// may be nil.
	expect func(*Machine, *reader) bool
}

// newCommandSpec returns the spec of a command that read decodes into a V and run executes. A V may
// point into the entry. toCommand converts a V to a Command, for Decode.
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

// asCommand is the toCommand argument of newCommandSpec for a V that already is a Command.
func asCommand[C Command](c C) Command { return c }

// allowIdempotent returns c with allowsIdempotent set.
func allowIdempotent(c commandSpec) commandSpec {
	c.allowsIdempotent = true
	return c
}

// allowAudited returns c with allowsAudited set. It is for commands that an operator can request.
func allowAudited(c commandSpec) commandSpec {
	c.allowsAudited = true
	return c
}

// chargeCaller returns c with usesCallerRoom set.
func chargeCaller(c commandSpec) commandSpec {
	c.usesCallerRoom = true
	return c
}

// withEndOfFields returns c with functions that also read the end of the command's optional fields, and so
// fail on a field that c does not know. run has then executed the command already, which is harmless,
// because its error halts the replica.
func withEndOfFields(c commandSpec) commandSpec {
	read, skip, run, expect := c.read, c.skip, c.run, c.expect
	c.read = func(r *reader) Command {
		command := read(r)
		r.endOfFields()
		return command
	}
	c.skip = func(r *reader) {
		skip(r)
		r.endOfFields()
	}
	c.run = func(m *Machine, r *reader, res *Result) error {
		if err := run(m, r, res); err != nil {
			return err
		}
		r.endOfFields()
		return r.err
	}
	if expect != nil {
		// expect need not read optional fields. Reading ahead then stops at a command that has any.
		c.expect = func(m *Machine, r *reader) bool { return expect(m, r) && r.u8() == 0 }
	}
	return c
}

// commands holds the spec of every command, indexed by Kind. The spec of an unused Kind has a nil
// run.
var commands = func() (all [256]commandSpec) {
	for _, c := range commandList {
		if all[c.kind].run != nil {
			panic(fmt.Sprintf("fsm: command kind %d appears twice", c.kind))
		}
		c.since = max(c.since, OldestFormat)
		all[c.kind] = withEndOfFields(c)
	}
	return all
}()

// command reads the kind of the next command and returns its spec. If the kind is unknown or does
// not exist in the reader's format, command sets r.err and returns nil.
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

// skip advances the reader past one command.
func (r *reader) skip() {
	if c := r.command(); c != nil {
		c.skip(r)
	}
}

// decodeCommand decodes the next command.
func (r *reader) decodeCommand() (Command, error) {
	c := r.command()
	if c == nil {
		return nil, r.err
	}
	whole := c.read(r)
	return whole, r.err
}

// MinFormat returns the first log format in which replicas can decode c, with the fields that it sets
// and any command that it wraps. c must be valid. Propose c only if the cluster version is at least
// that format.
func MinFormat(c Command) Format {
	for f := OldestFormat; f < NewestFormat; f++ {
		r := reader{buf: appendCommand(nil, c), format: f, commands: &commands}
		r.skip()
		if r.err == nil {
			return f
		}
	}
	return NewestFormat
}

// withDenials returns c with the given commandSpec.isUnchargedDenial.
func (c commandSpec) withDenials(isUnchargedDenial func(*Machine, *Result) bool) commandSpec {
	c.isUnchargedDenial = isUnchargedDenial
	return c
}
