package httpapi_test

import (
	"fmt"
	"strings"
	"testing"
)

func TestWholeNumberIsTheKeyOfItsDigits(t *testing.T) {
	run(t, func(c client) {
		for _, key := range []string{"42", "0", "-100123", "9007199254740993", "18446744073709551617"} {
			body := `{"policy": "api", "key": ` + key
			c.post("/v1/check", body+`}`).want(200, "remaining=9")
			c.post("/v1/check", `{"policy": "api", "key": "`+key+`"}`).want(200, "remaining=8")
			c.post("/v1/peek", body+`}`).want(200, "remaining=8")
			c.post("/v1/debit", body+`, "cost": 2}`).want(200, "remaining=6")
			c.post("/v1/reservations", body+`, "also": [{"policy": "tokens", "key": `+key+`}]}`).
				want(200, "parts.0.remaining=5", `parts.1.key="`+key+`"`)
		}
		c.post("/v1/peek", `{"policy": "api", "key": -0}`).want(200, "remaining=5")
		c.wantRemaining("9007199254740992", 10) // A float64 would have rounded its neighbour to this key.
	})
}

func TestKeysThatAreNotCharged(t *testing.T) {
	run(t, func(c client) {
		for key, remedy := range map[string]string{
			`""`: "not empty", `42.0`: "decimal point", `1e3`: "exponent", strings.Repeat("9", 41): "at most 40",
			`true`: "a string or a whole number", `["ann"]`: "a string or a whole number", `{}`: "a string or a whole number",
		} {
			first := `{"policy": "api", "cost": 1, "key": ` + key + `}`
			further := `{"policy": "api", "key": "ann", "also": [` + first + `]}`
			for _, call := range [][2]string{
				{"check", first}, {"debit", first}, {"reservations", first}, {"check", further}, {"reservations", further},
				{"peek", `{"policy": "api", "key": ` + key + `}`},
			} {
				c.post("/v1/"+call[0], call[1]).wantDetail(422, ".key: ", remedy)
			}
		}
		c.wantRemaining("ann", 10)

		// Permits and the administration of keys take strings, including the empty one.
		for path, fields := range map[string]string{"permits/acquire": `"policy": "deploy"`, "keys/set": `"policy": "api", "limit": 5`} {
			c.post("/v1/"+path, fmt.Sprintf(`{%s, "key": 42}`, fields)).want(422)
			c.post("/v1/"+path, fmt.Sprintf(`{%s, "key": ""}`, fields)).want(200)
		}
	})
}

func TestNullAmountSaysToOmitTheField(t *testing.T) {
	run(t, func(c client) {
		const ann = `{"policy": "api", "key": "ann", `
		c.post("/v1/check", ann+`"cost": null}`).wantDetail(422, "body.cost", "omit the field to get the default of 1")
		c.post("/v1/reservations", ann+`"cost": null}`).wantDetail(422, "body.cost", "omit the field")
		c.post("/v1/keys/block", ann+`"for_ms": null}`).wantDetail(422, "body.for_ms", "omit the field")
	})
}

// wantDetail checks that the reply is an error with the status, and that its detail has the texts.
func (r reply) wantDetail(status int, texts ...string) {
	r.t.Helper()
	detail := r.want(status).field("detail")
	for _, text := range texts {
		if !strings.Contains(detail, text) {
			r.t.Errorf("%s: got the detail %s, want one with %q", r.request, detail, text)
		}
	}
}
