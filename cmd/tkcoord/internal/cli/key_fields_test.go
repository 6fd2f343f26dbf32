package cli

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// An import restores each field of an export, and the export has all times in RFC 3339.
func TestExportDropsNoField(t *testing.T) {
	fields.Advise(t, "KeyRecord and its conversions in server/httpapi/jsonv1/keys.go")
	fields.ChangeEach(t, func() *tkcoordv1.KeyRecord { return new(tkcoordv1.KeyRecord) }, func(path string, _, r *tkcoordv1.KeyRecord) {
		line, err := json.Marshal(newKeyLine("ann", jsonv1.KeyRecordOf(r)))
		if err != nil {
			t.Fatal(err)
		}
		c, err := parseKeyLine(line)
		if err != nil || !proto.Equal(c.Record, r) || strings.Contains(string(line), timeSuffix) {
			t.Errorf("the field %s: {%v} is exported as %s, and imported as {%v}, %v", path, r, line, c.GetRecord(), err)
		}
	})
}

func TestKeyGetDropsNoField(t *testing.T) {
	fields.Advise(t, "keyText.write in cmd/tkcoord/internal/cli/key_report.go, unless it is a text that server/httpapi/jsonv1 still lacks")
	// The report has rows for the expiries only if there is something that expires.
	newRecord := func() *tkcoordv1.KeyRecord {
		return &tkcoordv1.KeyRecord{Plan: "pro", Limit: new(int64(5)), Blocked: true}
	}
	fields.CheckConversion(t, newRecord, func(r *tkcoordv1.KeyRecord) string {
		var report strings.Builder
		if err := (&keyText{Record: new(jsonv1.KeyRecordOf(r))}).write(&report); err != nil {
			t.Fatal(err)
		}
		return report.String()
	}, nil)
}

func TestKeySetHasAFlagForEachField(t *testing.T) {
	fields.Advise(t, "keySetOptions, addFlags and change in cmd/tkcoord/internal/cli/key_set.go")
	setOtherwise := map[string]string{
		"plan_expires_at_ms": "--expires", "expires_at_ms": "--expires", "windows": "--window",
		"blocked": "key block", "blocked_until_ms": "key block --for", "block_note": "key block --note",
		"period_start_ms": "--period-start with --period-end", "period_end_ms": "--period-end with --period-start",
	}
	for _, part := range fsm.RecordParts() {
		for _, path := range slices.DeleteFunc(part.Paths(), func(path string) bool { return setOtherwise[path] != "" }) {
			var o keySetOptions
			cmd, flag := new(cobra.Command), strings.ReplaceAll(path, "_", "-")
			o.addFlags(cmd)
			if err := cmd.Flags().Set(flag, "1"); err != nil {
				t.Errorf("key set --%s 1: %v", flag, err)
				continue
			}
			c, err := o.change(cmd.Flags())
			want := []string{path}
			if err != nil || !slices.Equal(c.UpdateMask.Paths, want) || !slices.Equal(c.Record.PresentPaths(), want) {
				t.Errorf("key set --%s 1 makes the change {%v}, %v", flag, c, err)
			}
		}
	}
}
