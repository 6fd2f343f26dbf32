package fsm

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// putMessage is a Policies command from another build, which puts one policy with the given encoding.
type putMessage struct {
	Policies
	message policyMessage
}

func (c putMessage) append(b []byte) []byte {
	b = appendCompressible(b, appendPolicy(appendNumbers(nil, 1), c.message))
	return append(b, Policies{}.append(nil)[len(appendPolicies(nil, nil)):]...)
}

// Snapshots have the proposer's bytes of a policy, even if this build would encode the policy in another way. That
// holds for the policy itself, its derived policies, the audit log and the history.
func TestSnapshotKeepsProposersMessage(t *testing.T) {
	p := policiesOfFile(t, "  p: {strategy: gcra, limit: 9, period: 1h, windows: {second: {strategy: gcra, limit: 1, period: 1s}}}")[0]
	// The last value of a repeated field counts, so the field name = "x" changes only the encoding.
	foreign := "\x0a\x01x" + mustMarshal(&p)
	j := newJournal(t, DefaultSettings())
	expectCopies := func(want int) {
		t.Helper()
		snapshot := bytesOf(t, j.m.Freeze())
		restored := thaw(t, j.m.Freeze())
		if got := bytes.Count(snapshot, []byte(foreign)); got != want || !bytes.Equal(bytesOf(t, restored.Freeze()), snapshot) {
			t.Fatalf("the snapshot has %d copies of the message, want %d, or it changes when it is restored", got, want)
		}
		if got := restored.lookUpPolicy([]byte("p@second")).Policy; !got.Equal(p.WindowPolicies()[0]) {
			t.Fatalf("the derived policy is restored as %+v", got)
		}
	}
	j.apply(&Audited{Command: putMessage{message: foreign}, Note: AuditNote{What: "test"}})
	expectCopies(3) // in the policy, the derived policy and the audit record

	p.Rate.Limit++
	j.apply(&Audited{Command: Policies{Put: []policy.Policy{p}}, Note: AuditNote{What: "test"}})
	expectCopies(4) // in the unchanged derived policy, both audit records and the history
}

// A replica halts at a policy with a field of a later release, instead of enforcing the policy without the field.
func TestUnknownFieldOfPolicyHalts(t *testing.T) {
	j := newJournal(t, DefaultSettings())
	var b Batch
	const field1000 = "\xc0\x3e\x01"
	b.AddEncoded(appendCommand(nil, putMessage{message: mustMarshal(new(fixed("p", 1, 1000))) + field1000}))
	_, err := j.m.Apply(j.m.Index()+1, b.Finish(j.now, 1), false)
	if !errors.Is(err, ErrHalt) || !strings.Contains(err.Error(), "unknown to this version") {
		t.Errorf("Apply: %v, want it to halt at the unknown field", err)
	}
}

// The message cannot represent a derived policy, so replicas would take it for an ordinary one.
func TestDerivedPolicyIsNotProposable(t *testing.T) {
	p := fixed("p@second", 1, 1000)
	p.WindowOf = "p"
	if err := (Policies{Put: []policy.Policy{p}}).Validate(); err == nil || !strings.Contains(err.Error(), "derived from another policy") {
		t.Errorf("Validate: %v, want it to refuse the window", err)
	}
}
