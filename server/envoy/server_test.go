package envoy

import (
	"bytes"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/rpclimit"
	"google.golang.org/protobuf/proto"
)

// The largest legitimate messages are within the limits, and messages that only expand are not.
func TestMessagesAreBounded(t *testing.T) {
	repeat := func(m proto.Message, n int) []byte {
		data, err := proto.Marshal(m)
		if err != nil {
			t.Fatal(err)
		}
		return bytes.Repeat(data, n)
	}
	request := func(entries int, e *envoyv1.Entry) proto.Message {
		return &envoyv1.RateLimitRequest{Descriptors: []*envoyv1.Descriptor{{Entries: slices.Repeat([]*envoyv1.Entry{e}, entries)}}}
	}
	for _, c := range []struct {
		name     string
		data     []byte
		accepted bool
	}{
		{"largest request", repeat(request(64, &envoyv1.Entry{Key: "plan", Value: []byte("gold")}), maxDescriptors), true},
		{"empty entries", repeat(request(1000, &envoyv1.Entry{}), 500), false},
	} {
		if err := rpclimit.Unmarshal(c.data, new(envoyv1.RateLimitRequest), requestLimit(len(c.data))); (err == nil) != c.accepted {
			t.Errorf("%s: got %v, want accepted: %v", c.name, err, c.accepted)
		}
	}
}

// An overloaded node sheds the calls of normal priority, and a shed settlement would leave its permits taken.
func TestSettlementsHaveHighPriority(t *testing.T) {
	const policies = "version: 2\npolicies: {p: {limit: 9, period: 1h}}\ndomains: {d: {k: {policy: p, reserveFor: 1m}}}"
	n := startNode(t, fakecluster.FromFile(t, policies), "n")
	if _, isScreened := n.classify(t.Context(), envoyv1.ShouldRateLimit); isScreened {
		t.Error("calls are shed by their headers, which do not show a settlement")
	}
	for text, want := range map[string]admission.Priority{
		"k=a +1 tkcoord.reservation=id~1": admission.High, "k=a +1 tkcoord.reservation=none": admission.Normal,
		"k=tkcoord.reservation~1": admission.Normal,
		"k=FORGED":                admission.Normal, "k=FORGED tkcoord.reservation=id~1": admission.High,
	} {
		req := request(text)
		// A client chooses the values of entries, and can make one look like the entry of a reservation.
		if entry := req.Descriptors[0].Entries[0]; string(entry.Value) == "FORGED" {
			entry.Value, _ = proto.Marshal(request("tkcoord.reservation=forged~1"))
		}
		encoded, _ := proto.Marshal(req)
		call := n.cfg.Gate.NewCall(t.Context(), "envoy", admission.Normal)
		if err := (reservationAdmitter{call}).Admit(encoded); err != nil || n.cfg.Gate.Stats(want).InProgress == 0 {
			t.Errorf("%s: got %v, want the priority %v", text, err, want)
		}
		call.Finish()
	}
}
