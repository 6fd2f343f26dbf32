package policyproto

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/timezone"
)

// A node compiles a zone only if the message lacks its rules, so a region keeps those of the root.
func TestZoneFromProto(t *testing.T) {
	paris, err := timezone.Compile("Europe/Paris")
	if err != nil {
		t.Fatal(err)
	}
	otherBuild := escrow.NewZone("Europe/Paris", 60, nil)
	for rules, want := range map[escrow.Zone]escrow.Zone{"": paris, otherBuild: otherBuild, escrow.NewZone("UTC", 0, nil): paris} {
		message := &tkcoordv1.Cadence{Kind: "day", Timezone: "Europe/Paris", CompiledTimezone: []byte(rules)}
		c, err := cadenceFromProto(message, timezone.Compile)
		if err != nil || c.Zone != want {
			t.Errorf("with the rules %q: got %q, %v, want %q", rules, c.Zone, err, want)
		}
	}
	_, err = cadenceFromProto(&tkcoordv1.Cadence{Kind: "day", Timezone: "Mars/Olympus"}, timezone.Compile)
	if err == nil || !strings.Contains(err.Error(), "cadence.timezone: unknown time zone") {
		t.Errorf("got %v for an unknown zone", err)
	}
}
