package rpc_test

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
)

// The names, numbers and types in the throttlekit.v1 protos are exactly those in
// testdata/contract.txt plus the additions. Clients that were generated from another copy of the
// contract depend on each of them.
func TestContract(t *testing.T) {
	var got []string
	for _, file := range []protoreflect.FileDescriptor{
		throttlekitv1.File_throttlekit_v1_rate_limiter_proto, throttlekitv1.File_throttlekit_v1_fleet_proto,
		throttlekitv1.File_throttlekit_v1_monitor_proto,
	} {
		if p := file.Package(); p != "throttlekit.v1" {
			t.Errorf("%s is of package %s", file.Path(), p)
		}
		got = append(got, contractOf(file)...)
	}
	want := append(readContract(t), additions...)
	slices.Sort(got)
	slices.Sort(want)
	for _, l := range want {
		if !slices.Contains(got, l) {
			t.Errorf("the protos lack: %s", l)
		}
	}
	for _, l := range got {
		if !slices.Contains(want, l) {
			t.Errorf("the protos have, and the contract has not: %s", l)
		}
	}
}

// additions lists tkcoord's extensions of the contract. Their field numbers are far above those
// that the contract would assign next.
var additions = []string{
	"message CheckRequest: 100 idempotency_key string",
	"message CheckRequest: 101 also repeated Part",
	"message CheckRequest: 102 any_of bool",
	"message CheckRequest: 103 limit int64",
	"message Part",
	"message Part: 1 policy string",
	"message Part: 2 key string",
	"message Part: 3 cost int64",
	"message Part: 4 limit int64",
	"message CheckResponse: 100 parts repeated Decision",
	"message CheckResponse: 101 binding_part uint32",
	"message CheckResponse: 102 binding_policy string",
	"message Decision: 100 delay_ms int64",
	"message Decision: 101 reason Reason",
	"message Decision: 102 exact_retry_after_ms int64",
	"message Decision: 103 exact_remaining int64",
	"enum Reason",
	"enum Reason: 0 REASON_UNSPECIFIED",
	"enum Reason: 1 REASON_LIMIT",
	"enum Reason: 2 REASON_TOO_LARGE",
	"enum Reason: 3 REASON_TOO_MANY_KEYS",
	"enum Reason: 4 REASON_LEASED_ELSEWHERE",
	"enum Reason: 5 REASON_FAIR_SHARE",
	"enum Reason: 6 REASON_RECOVERING",
	"enum Reason: 7 REASON_UNAVAILABLE",
	"enum Reason: 8 REASON_OVERLOADED",
	"enum Reason: 9 REASON_BLOCKED",
	"enum Reason: 10 REASON_RESERVED",
	"enum Reason: 11 REASON_INSUFFICIENT_BALANCE",
	"enum Reason: 12 REASON_BELOW_PRICE",
	"message CheckRequest: 106 plan string",
	"message Part: 5 plan string",
	"message CheckManyRequest: 106 plan string",
	"message PeekRequest: 100 plan string",
	"message ForecastRequest: 100 plan string",
	"message DebitRequest: 101 plan string",
	"message ReasonCount",
	"message ReasonCount: 1 reason Reason",
	"message ReasonCount: 2 count int64",
	"message PolicySummary: 100 refused_by_reason repeated ReasonCount",
	"message PolicySummary: 110 shadowed_by_reason repeated ReasonCount",
	"message PolicySummary: 111 top_shadowed repeated KeyCount",
	"message Decision: 110 shadow bool",
	"message Decision: 111 unenforced bool",
	"message Decision: 112 remaining_is_estimate bool",
	"message Decision: 113 window string",
	"message Decision: 114 fallback bool",
	"message Decision: 115 from_balance int64",
	"message Decision: 116 charged_at_ms int64",
	"message Lease: 100 shadow_capacity int64",
	"message DenialEvent: 100 reason Reason",
	"message CheckRequest: 104 self_paced bool",
	"message CheckRequest: 105 max_delay_ms int64",
	"message CheckManyRequest: 104 self_paced bool",
	"message CheckManyRequest: 105 max_delay_ms int64",
	"message CheckManyRequest: 100 idempotency_key string",
	"message DebitRequest: 100 idempotency_key string",
	"message AdmitRequest: 100 idempotency_key string",
	"message ReserveRequest: 100 idempotency_key string",
}

// readContract returns the lines of testdata/contract.txt. Each indented line is prefixed with the
// heading of the message or enum that it belongs to.
func readContract(t *testing.T) (all []string) {
	data, err := os.ReadFile("testdata/contract.txt")
	if err != nil {
		t.Fatal(err)
	}
	under := ""
	for line := range strings.Lines(string(data)) {
		line = strings.TrimRight(line, "\n")
		if rest, ok := strings.CutPrefix(line, "  "); ok {
			line = under + ": " + rest
		} else {
			under = line
		}
		all = append(all, line)
	}
	return all
}

func contractOf(file protoreflect.FileDescriptor) (all []string) {
	say := func(format string, args ...any) { all = append(all, fmt.Sprintf(format, args...)) }
	for i := range file.Services().Len() {
		s := file.Services().Get(i)
		for j := range s.Methods().Len() {
			m := s.Methods().Get(j)
			stream := ""
			if m.IsStreamingServer() {
				stream = "stream "
			}
			if m.IsStreamingClient() {
				say("rpc %s.%s takes a stream", s.Name(), m.Name())
			}
			say("rpc %s.%s(%s) %s%s", s.Name(), m.Name(), m.Input().Name(), stream, m.Output().Name())
		}
	}
	for i := range file.Messages().Len() {
		m := file.Messages().Get(i)
		under := "message " + string(m.Name())
		say("%s", under)
		for j := range m.Fields().Len() {
			f := m.Fields().Get(j)
			say("%s: %d %s %s", under, f.Number(), f.Name(), typeOf(f))
		}
		for j := range m.ReservedRanges().Len() {
			r := m.ReservedRanges().Get(j) // half-open
			say("%s: reserved %d to %d", under, r[0], r[1]-1)
		}
		for j := range m.ReservedNames().Len() {
			say("%s: reserved %s", under, m.ReservedNames().Get(j))
		}
	}
	for i := range file.Enums().Len() {
		e := file.Enums().Get(i)
		under := "enum " + string(e.Name())
		say("%s", under)
		for j := range e.Values().Len() {
			say("%s: %d %s", under, e.Values().Get(j).Number(), e.Values().Get(j).Name())
		}
	}
	return all
}

func typeOf(f protoreflect.FieldDescriptor) string {
	text := f.Kind().String()
	switch f.Kind() {
	case protoreflect.MessageKind:
		text = string(f.Message().Name())
	case protoreflect.EnumKind:
		text = string(f.Enum().Name())
	}
	if f.IsList() {
		text = "repeated " + text
	}
	return text
}
