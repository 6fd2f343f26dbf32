package httpapi_test

import "testing"

// Serializers such as Jackson and serde send null for a field that is not set, and generated clients send empty lists.
func TestNullAndEmptyFields(t *testing.T) {
	run(t, func(c client) {
		const ann = `{"policy": "api", "key": "ann", `
		c.post("/v1/check", ann+`"plan": null, "also": null, "any_of": null, "wait_ms": null}`).want(200, "remaining=9")
		c.post("/v1/check", ann+`"also": [], "any_of": true}`).want(200, "remaining=8")
		c.post("/v1/keys/set", ann+`"limit": 30, "note": "T-1", "plan": null, "expires_in_ms": null, "windows": {}}`).want(200)
		c.post("/v1/keys/set", ann+`"limit": null, "note": null, "plan": "pro", "windows": null}`).
			want(200, `status.record={"plan":"pro","limit":30,"note":"T-1"}`)
		c.post("/v1/permits/acquire", `{"policy": "deploy", "key": null, "ttl_ms": null, "wait_ms": null}`).want(200, "acquired=true")
		for _, costs := range []string{`"cost": 2, "costs": []`, `"cost": 2, "costs": null`, `"cost": null, "costs": [2]`} {
			id := c.post("/v1/reservations", `{"policy": "tokens", "key": "ann", "cost": 9, "ttl_ms": null}`).want(200).field("id")
			settle := "/v1/reservations/" + id[1:len(id)-1] + "/settle"
			for _, bad := range []string{`{"cost": null}`, `{"costs": []}`, `{"cost": null, "costs": []}`, `{"costs": [null]}`} {
				c.post(settle, bad).want(422)
			}
			c.post(settle, "{"+costs+"}").want(200, "costs=[2]")
		}

		for _, bad := range [][2]string{
			{"check", ann + `"also": [{"policy": "api", "key": "bob", "cost": null}]}`},
			{"check", ann + `"coast": null}`},
			{"check", ann + `"Cost": null}`},
			{"check", `{"policy": "api", "key": null}`},
			{"debit", ann + `"cost": null}`},
			{"reservations", ann + `"cost": null}`},
			{"permits/acquire", `{"policy": "deploy", "permits": null}`},
			{"keys/topup", ann + `"amount": null, "reference": "pay"}`},
			{"keys/refund", ann + `"amount": null, "charged_at_ms": "now"}`},
			{"keys/block", ann + `"for_ms": null}`},
			{"keys/set", ann + `"limit": null}`},
			{"keys/set", `{"policy": "double", "key": "ann", "windows": {"minute": null}}`},
			{"keys/set", `{"policy": "double", "key": "ann", "windows": {"minute": {"limit": null}}}`},
			{"keys/set", `{"policy": "double", "key": "ann", "windows": {"minute": {"limit": null, "unlimited": false}}}`},
			{"keys/set", ann + `"limit": null, "replace": true}`},
			{"keys/set", ann + `"windows": {}, "replace": true}`},
			{"keys/batch", `{"policy": "api", "changes": [{"key": "ann", "replace": true}]}`},
			{"keys/batch", `{"policy": "api", "changes": null}`},
		} {
			c.post("/v1/"+bad[0], bad[1]).want(422)
		}
		c.wantRemaining("ann", 28)
	})
}
