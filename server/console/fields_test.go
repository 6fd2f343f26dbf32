package console

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/policy"
)

func TestKeyDetailsDropNoField(t *testing.T) {
	fields.Advise(t, "server/console/templates/key-details.html")
	// The page has the plan and the expiry in the row of the exception, and the exceptions of windows in the rows of those windows.
	newRecord := func() *tkcoordv1.KeyRecord { return &tkcoordv1.KeyRecord{Limit: new(int64(5))} }
	const explained = "the explanation of the status has it"
	fields.CheckConversion(t, newRecord, func(r *tkcoordv1.KeyRecord) string {
		status := &tkcoordv1.KeyStatus{Record: r, Windows: []*tkcoordv1.KeyStatus{{}}}
		details := &keyDetails{Policy: definition{Policy: &policy.Policy{}}, Status: partOf(status, nil)}
		var page strings.Builder
		if err := templates().ExecuteTemplate(&page, "key-details.html", details); err != nil {
			t.Fatal(err)
		}
		return page.String()
	}, map[string]string{"Blocked": explained, "BlockedUntilMs": explained})
}
