package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// Idempotent wraps a command so that a retry with the same idempotency key does not execute it
// again. The first Idempotent with a given Key executes the command, and the response is stored for
// IdempotencyTTL. During that time, every other Idempotent with the same Key changes nothing and
// gets the stored response, or ErrOtherRequest if it wraps a different command, or ErrUndone after an Undo.
//
// If the command fails with an error, or is denied and has charged nothing,
// nothing is stored, and the next Idempotent with the same Key executes the command
// again. A recovery drops all stored responses. An Idempotent with a new Key is refused with
// ErrExhausted if its response would exceed its caller's part of the maximum state size.
type Idempotent struct {
	Key     IdempotencyKey
	Command Command // a *Charge, *FleetLease, *Admit, *SetKeys or *AdjustKey
	// StoresDenial makes even a denial that has charged nothing a stored response. It is for a Command that is only
	// one step of a request, and may differ between retries.
	StoresDenial bool
}

// An IdempotencyKey identifies a request that must take effect at most once. Callers must not use
// the same key for two different requests.
type IdempotencyKey [16]byte

// IdempotencyTTL is how long a response is stored after the entry that produced it, in ms on the
// cluster clock. A clock step does not shorten that time. See also UndoableTTL.
const IdempotencyTTL clock.Millis = 60_000

// Validate reports the first field of the command that is out of range.
func (c *Idempotent) Validate() error {
	if !commands[c.Command.kind()].allowsIdempotent {
		return fieldError("idempotent", fmt.Sprintf("%T", c.Command), "a command whose response can be stored")
	}
	return c.Command.Validate()
}

func (*Idempotent) kind() Kind { return KindIdempotent }

var idempotentCommand = commandSpec{
	kind: KindIdempotent, usesCallerRoom: true,
	read: func(r *reader) Command { return r.decodeIdempotent() },
	skip: func(r *reader) { r.idempotent() },
	run:  func(m *Machine, r *reader, res *Result) error { return m.idempotency.runIdempotent(r, res) },
	expect: func(m *Machine, r *reader) bool {
		cow.ExpectKey(m.idempotency.responses, r.fixed(len(IdempotencyKey{})))
		r.bool()
		r.bytes(MaxEntryBytes)
		return true
	},
}

func (c *Idempotent) append(b []byte) []byte {
	return appendWrapped(appendBool(append(b, c.Key[:]...), c.StoresDenial), c.Command)
}

// appendWrapped prefixes a wrapped command with its length, so that a reader can find the end of the
// command without decoding it.
func appendWrapped(b []byte, c Command) []byte {
	start := len(b)
	b = appendCommand(b, c)
	var length [binary.MaxVarintLen64]byte
	return slices.Insert(b, start, binary.AppendUvarint(length[:0], uint64(len(b)-start))...)
}

// An idempotentView is a decoded Idempotent that points into the entry.
type idempotentView struct {
	key          []byte
	storesDenial bool
	wrappedView
}

// A wrappedView is the command inside an Idempotent or a Sequenced. It points into the entry.
type wrappedView struct {
	// command reads the wrapped command, starting at its kind. It is valid until the next wrapped
	// command is decoded.
	command *reader
	// constant has the encoded command before and after the bytes that may differ between retries; see reader.markPerAttempt.
	constant [2][]byte
}

// A fingerprint tells the command of a request from all others under the same ID or position. An Undo gives back the costs that its own
// command names, so a caller must not be able to construct two commands with one fingerprint. It is therefore a prefix of a SHA-256 digest.
type fingerprint [16]byte

// fingerprint returns the fingerprint of the wrapped command together with a nonce.
func (o *wrappedView) fingerprint(nonce uint64) fingerprint {
	var room [256]byte // Most commands fit, and then nothing is allocated.
	digest := sha256.Sum256(append(append(binary.LittleEndian.AppendUint64(room[:0], nonce), o.constant[0]...), o.constant[1]...))
	return fingerprint(digest[:])
}

func (r *reader) fingerprint() (f fingerprint) {
	copy(f[:], r.fixed(len(f)))
	return f
}

func (r *reader) idempotent() idempotentView {
	return idempotentView{key: r.fixed(len(IdempotencyKey{})), storesDenial: r.bool(), wrappedView: r.wrapped()}
}

// wrapped decodes a wrapped command, and checks that it is well formed and may be wrapped.
func (r *reader) wrapped() (o wrappedView) {
	body := r.bytes(MaxEntryBytes)
	if r.inner == nil {
		r.inner = new(reader)
	}
	o.command = r.inner
	*o.command = reader{buf: body, format: r.format, commands: r.commands}
	c := o.command.command()
	if c != nil && c.allowsIdempotent {
		c.skip(o.command)
	}
	switch {
	case r.err != nil:
	case c != nil && !c.allowsIdempotent:
		r.fail("a command that cannot be idempotent")
	case o.command.err != nil || len(o.command.buf) > 0:
		r.fail(fmt.Sprintf("the idempotent command: %v, %d bytes are left", o.command.err, len(o.command.buf)))
	default:
		o.constant = o.command.constantBytes(body)
	}
	o.command.buf = body
	return o
}

// constantBytes returns the value of wrappedView.constant for an encoded command that r has just read.
func (r *reader) constantBytes(command []byte) [2][]byte {
	end := len(command) - int(r.perAttempt.bytesAfter)
	return [2][]byte{command[:end-int(r.perAttempt.size)], command[end:]}
}

func (r *reader) decodeIdempotent() *Idempotent {
	o := r.idempotent()
	if r.err != nil {
		return nil
	}
	c := &Idempotent{Key: IdempotencyKey(o.key), StoresDenial: o.storesDenial}
	c.Command, r.err = o.command.decodeCommand()
	return c
}

// runIdempotent executes the wrapped command and, unless it fails or is denied without a charge, stores
// its response. If a response is already stored for the idempotency key, it replays that response
// instead, or sets ErrOtherRequest if the response belongs to a different command. It sets
// ErrExhausted, without executing the command, if the caller has no room for the response.
func (e *idempotencyEngine) runIdempotent(r *reader, res *Result) error {
	o := r.idempotent()
	if r.err != nil {
		return r.err
	}
	fingerprint := o.fingerprint(0)
	if a := cow.Get(e.responses, o.key); a != nil {
		if a.fingerprint != fingerprint {
			res.Err = ErrOtherRequest
			return nil
		}
		e.replayResponse(a, res)
		res.refuseIfUndone()
		if res.ForwardToRoot {
			// NB: The root may have denied the earlier attempts and charge this one, whose retries must then go there too.
			e.renewResponse(o.key, *a)
		}
		return nil
	}
	if o.isOperatorChange() {
		e.m.bounds.beginOperatorChange()
	}
	if err := e.m.bounds.checkRoomInReserve(recordResponse, responseBytes+o.maxWeight()*decisionBytes); err != nil {
		res.Err = err
		return nil
	}
	spec := o.spec()
	reply, err := e.executeWrapped(o.command, res)
	if reply == nil {
		return err
	}
	if !o.storesDenial && spec.isUnchargedDenial != nil && spec.isUnchargedDenial(e.m, res) {
		return err
	}
	e.storeResponse(o.key, &storedResponse{
		fingerprint: fingerprint,
		expiresAt:   e.m.now + e.retentionOf(spec.kind),
		reply:       string(reply),
	})
	return nil
}

// HasResponse reports whether an Idempotent with the given key would get a stored response. It only reads.
func (m *Machine) HasResponse(key IdempotencyKey) bool {
	return cow.Get(m.idempotency.responses, key[:]) != nil
}

// spec returns the description of the wrapped command, which must not have been read yet.
func (o *wrappedView) spec() *commandSpec {
	body := o.command.buf
	defer func() { o.command.buf = body }()
	return o.command.command()
}

// isOperatorChange reports whether the wrapped command, which must not have been read yet, is a change by an operator.
func (o *wrappedView) isOperatorChange() bool {
	body := o.command.buf
	defer func() { o.command.buf = body }()
	switch o.command.command().kind {
	case KindSetKeys:
		return true
	case KindAdjustKey:
		return o.command.adjustKey().isByStaff()
	}
	return false
}

// maxWeight returns the most that the response to the wrapped command can weigh; see Result.weight.
func (o *wrappedView) maxWeight() int {
	body := o.command.buf
	defer func() { o.command.buf = body }()
	if c := o.command.command(); c.countDecisions != nil {
		return max(1, c.countDecisions(*o.command))
	}
	return 1
}

// executeWrapped executes a wrapped command, and returns its encoded Result, which is valid until the
// next command. The reply is nil if the command was refused, must wait for a recall, or cannot be
// decoded.
func (e *idempotencyEngine) executeWrapped(command *reader, res *Result) (reply []byte, _ error) {
	wanted := e.m.wantResults
	e.m.wantResults = true // NB: Every replica stores the response, so followers need the result too.
	err := command.command().run(e.m, command, res)
	e.m.wantResults = wanted
	if err != nil || res.Err != nil || res.Wait != nil {
		return nil, err
	}
	e.reply = appendReply(e.reply[:0], FirstExecution{e.m.index, e.m.now}, res)
	return e.reply, nil
}

// weight returns the number of the decisions in a response, but at least 1.
func (r *Result) weight() int { return max(1, len(r.Decisions)) }
