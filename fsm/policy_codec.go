package fsm

import (
	"bytes"
	"compress/flate"
	"errors"
	"fmt"
	"io"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

// A policyMessage is a policy in the log or in a snapshot: the encoded message Policy of tkcoord.v1.
//
// Protobuf does not promise that two builds encode a message in the same way. So only the proposer of a
// command encodes a policy. The state keeps the proposer's bytes beside the decoded policy and copies them
// into snapshots, which are therefore equal on all replicas.
//
// A replica halts at a field that it does not know. A command with a policy that sets a new field therefore
// needs a new log format, and reader.policy must refuse the field in the older formats; see MinFormat.
type policyMessage string

// mustMarshal encodes a policy that has passed checkProposable.
func mustMarshal(p *policy.Policy) policyMessage {
	encoded, err := policyproto.Marshal(*p)
	if err != nil {
		panic(fmt.Sprintf("fsm: invalid policy %q was not validated: %v", abbreviate(p.Name), err))
	}
	return policyMessage(encoded)
}

// checkProposable returns an error if p is invalid, or if replicas would not decode p from its message.
func checkProposable(p *policy.Policy) error {
	if err := p.Validate(); err != nil {
		return err
	}
	if originOf(p) != "" {
		return errors.New("it is derived from another policy")
	}
	encoded, err := policyproto.Marshal(*p)
	if err != nil {
		return err
	}
	return policyMessage(encoded).checkDecodesTo(p)
}

// decode returns the policy in the message if derivedName is "", and otherwise its derived policy with that name.
func (message policyMessage) decode(derivedName string) (policy.Policy, error) {
	p, err := policyproto.Unmarshal([]byte(message))
	switch {
	case err != nil:
		return p, err
	case len(p.Name) > policy.MaxNameLen:
		return p, fmt.Errorf("the name has %d bytes", len(p.Name))
	case derivedName == "":
		return p, nil
	}
	for _, derived := range derivedPolicies(&p, true) {
		if derived.Name == derivedName {
			return derived, nil
		}
	}
	return p, fmt.Errorf("it has no derived policy %q", derivedName)
}

// checkDecodesTo returns an error unless p is the policy in the message, or one of its derived policies.
func (message policyMessage) checkDecodesTo(p *policy.Policy) error {
	decoded, err := message.decode(derivedNameOf(p))
	if err == nil && !decoded.Equal(*p) {
		return errors.New("it differs from the policy in its protobuf message")
	}
	return err
}

// derivedNameOf returns the name of p if it is a derived policy, and otherwise "".
func derivedNameOf(p *policy.Policy) string {
	if originOf(p) == "" {
		return ""
	}
	return p.Name
}

func appendPolicy(b []byte, message policyMessage) []byte { return appendString(b, string(message)) }

// policy decodes what appendPolicy has encoded. derivedName is the argument for policyMessage.decode.
func (r *reader) policy(derivedName string) (policy.Policy, policyMessage) {
	message := policyMessage(r.bytes(maxPolicyListBytes))
	p, err := message.decode(derivedName)
	if err != nil {
		r.fail(fmt.Sprintf("policy %q: %v", abbreviate(p.Name), err))
	}
	return p, message
}

const (
	// maxPlainPolicyBytes is the size above which a list of policies is compressed. The rules that are
	// generated from one envoyproxy/ratelimit file can be several times as large as a log entry, and must
	// change together.
	maxPlainPolicyBytes = 64 << 10
	// maxPolicyListBytes bounds one policy, and a compressed list of policies after decompression.
	maxPolicyListBytes = 32 << 20
)

// appendPolicies appends the list of policies of a command.
func appendPolicies(b []byte, all []policy.Policy) []byte {
	return appendCompressible(b, appendList(nil, all, func(b []byte, p *policy.Policy) []byte { return appendPolicy(b, mustMarshal(p)) }))
}

// policyList decodes the list of policies of a command, and also returns the message of each.
func (r *reader) policyList() (all []policy.Policy, messages []policyMessage) {
	all = readCompressible(r, func(r *reader) policy.Policy {
		p, message := r.policy("")
		messages = append(messages, message)
		return p
	})
	return all, messages
}

// appendCompressible appends an encoded list of policies or of their names, and compresses it if it is large.
// Snapshots must not use this function, because the result of the compression may differ between builds.
func appendCompressible(b, list []byte) []byte {
	isCompressed := len(list) > maxPlainPolicyBytes && len(list) <= maxPolicyListBytes
	b = appendBool(b, isCompressed)
	if !isCompressed {
		return append(b, list...)
	}
	// These calls fail only for an invalid level or a failing writer.
	var compressed bytes.Buffer
	w, _ := flate.NewWriter(&compressed, flate.DefaultCompression)
	_, _ = w.Write(list)
	_ = w.Close()
	return appendString(b, compressed.String())
}

// readCompressible decodes a list that appendCompressible has appended. one decodes an element.
func readCompressible[T any](r *reader, one func(*reader) T) []T {
	if isCompressed := r.bool(); !isCompressed {
		return readList(r, maxPolicyBatch, one)
	}
	data, err := io.ReadAll(io.LimitReader(flate.NewReader(bytes.NewReader(r.bytes(maxPolicyListBytes))), maxPolicyListBytes))
	plain := reader{buf: data, format: r.format, err: err}
	all := readList(&plain, maxPolicyBatch, one)
	if plain.err != nil || len(plain.buf) > 0 {
		r.fail(fmt.Sprintf("a compressed list: %v, %d bytes are left", plain.err, len(plain.buf)))
	}
	return all
}
