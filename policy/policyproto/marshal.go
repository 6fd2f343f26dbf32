package policyproto

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// Marshal returns the encoded message of a policy. It fails if a text is not valid UTF-8. One build
// gives equal policies equal encodings, but another build may give them other ones.
func Marshal(p policy.Policy) ([]byte, error) {
	return proto.MarshalOptions{Deterministic: true}.Marshal(ToProto(p))
}

// Unmarshal decodes a message for a replica. Like FromProto, it does not validate the policy. It fails
// if replicas could disagree about the result: if the message has a field that this release does not
// know, or names a time zone without its rules.
func Unmarshal(encoded []byte) (policy.Policy, error) {
	var message tkcoordv1.Policy
	if err := proto.Unmarshal(encoded, &message); err != nil {
		return policy.Policy{}, err
	}
	if err := checkKnown(message.ProtoReflect()); err != nil {
		return policy.Policy{}, err
	}
	return FromProto(&message, func(string) (escrow.Zone, error) { return "", errors.New("the rules of the time zone are missing") })
}

// checkKnown returns an error if m, or a message within it, has a field that this release does not know.
func checkKnown(m protoreflect.Message) (err error) {
	if len(m.GetUnknown()) > 0 {
		return fmt.Errorf("a field of the message %s is unknown to this version", m.Descriptor().Name())
	}
	check := func(v protoreflect.Value) bool {
		err = checkKnown(v.Message())
		return err == nil
	}
	m.Range(func(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case field.Message() == nil, field.IsMap() && field.MapValue().Message() == nil:
		case field.IsMap():
			v.Map().Range(func(_ protoreflect.MapKey, v protoreflect.Value) bool { return check(v) })
		case field.IsList():
			for i := 0; i < v.List().Len() && err == nil; i++ {
				check(v.List().Get(i))
			}
		default:
			check(v)
		}
		return err == nil
	})
	return err
}
