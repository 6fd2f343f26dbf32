package rpcerr

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/genproto/googleapis/rpc/code"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// A retry that had no effect does not resolve the unknown outcome of an earlier attempt.
func TestUnknownOutcomeSurvivesRetries(t *testing.T) {
	for _, err := range []error{transport.ErrNotLeader, transport.ErrNotProposed, transport.ErrOverloaded, transport.ErrNoSpace} {
		if got := KeepOutcomeUnknown(fmt.Errorf("x: %w", err)); !errors.Is(got, transport.ErrOutcomeUnknown) {
			t.Errorf("%v became %v", err, got)
		}
	}
	if KeepOutcomeUnknown(nil) != nil || errors.Is(KeepOutcomeUnknown(ErrNotServing), transport.ErrOutcomeUnknown) {
		t.Error("a definite result became an unknown outcome")
	}
}

// docs/reference/denials.md lists exactly the reasons of refusals and of errors, and has the code with
// which errorTable sends each error.
func TestReferenceReasons(t *testing.T) {
	t.Parallel()
	const page = "../../../docs/reference/denials.md"
	compare := func(heading string, want []string) map[string][]string {
		rows := map[string][]string{}
		for _, row := range docpage.Rows(t, page, heading) {
			rows[row[0]] = row
		}
		slices.Sort(want)
		if got := slices.Sorted(maps.Keys(rows)); !slices.Equal(got, want) {
			t.Fatalf("%s has\n%v, want\n%v", heading, got, want)
		}
		return rows
	}
	var refusals, errorReasons []string
	for r := strategy.ReasonNone + 1; r < strategy.NumReasons; r++ {
		refusals = append(refusals, r.String())
	}
	compare("## Reasons", refusals)
	constant := regexp.MustCompile(`(?m)^\t\w+ += "([A-Z_]+)"$`)
	for _, m := range constant.FindAllStringSubmatch(docpage.Read(t, "../../../api/reason/reason.go"), -1) {
		errorReasons = append(errorReasons, m[1])
	}
	rows := compare("## Errors", errorReasons)
	for _, e := range errorTable {
		if want := code.Code(e.Code).String(); e.Reason != "" && !slices.Contains(strings.Split(rows[e.Reason][1], ", "), want) {
			t.Errorf("%s: the page has the code %s, want %s", e.Reason, rows[e.Reason][1], want)
		}
	}
}
