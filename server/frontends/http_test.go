package frontends

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A webNode is the HTTP listener of one node.
type webNode struct {
	client *http.Client
	url    string
}

// An object is a JSON object in a request.
type object = map[string]any

// send makes a request, which is a POST unless body is nil. It returns the response and its body.
func (n webNode) send(ctx context.Context, path string, body object, header http.Header) (*http.Response, []byte, error) {
	method, text := http.MethodGet, []byte(nil)
	if body != nil {
		method = http.MethodPost
		text, _ = json.Marshal(body) // An object holds only strings, numbers and further objects.
	}
	req, err := http.NewRequestWithContext(ctx, method, n.url+path, bytes.NewReader(text))
	if err != nil {
		return nil, nil, err
	}
	if header != nil {
		req.Header = header
	}
	res, err := n.client.Do(req)
	if err != nil {
		return nil, nil, err
	}
	defer res.Body.Close()
	text, err = io.ReadAll(res.Body)
	return res, text, err
}

// call makes a request to the JSON API, and decodes the response into result.
func (n webNode) call(ctx context.Context, path string, body object, idempotencyKey string, result any) error {
	header := http.Header{"Content-Type": {"application/json"}}
	if idempotencyKey != "" {
		header.Set("Idempotency-Key", idempotencyKey)
	}
	res, text, err := n.send(ctx, path, body, header)
	switch {
	case err != nil:
		return err
	case res.StatusCode == http.StatusServiceUnavailable:
		return fmt.Errorf("%w: %s", errUnavailable, text)
	case res.StatusCode != expectedStatus(path, text):
		return fmt.Errorf("%s: %s", res.Status, text)
	}
	return json.Unmarshal(text, result)
}

// expectedStatus returns the status that a response with the given body must have, unless that body is an error.
func expectedStatus(path string, body []byte) int {
	isDenial := bytes.HasPrefix(body, []byte(`{"allowed":false`)) || bytes.HasPrefix(body, []byte(`{"acquired":false`))
	if isDenial && slices.Contains([]string{"/v1/check", "/v1/reservations", "/v1/permits/acquire"}, path) {
		return http.StatusTooManyRequests
	}
	return http.StatusOK
}

// UnmarshalText reads the name of a reason, where NONE means that there is none.
func (r *reason) UnmarshalText(text []byte) error {
	*r = reason(strings.TrimPrefix(string(text), "NONE"))
	return nil
}

// An httpClient uses the JSON API.
type httpClient struct{ webNode }

func subjectJSON(s subject) object {
	o := object{"policy": s.policy.name, "key": s.key}
	if s.plan != "" {
		o["plan"] = s.plan
	}
	return o
}

func partJSON(p part, m mode) object {
	o := subjectJSON(p.subject)
	o["cost"] = p.cost
	if m == reserve {
		o["final"] = !p.estimate
	}
	return o
}

func (httpClient) serves(q request) bool {
	return q.mode == allOf || q.mode == anyOf || q.mode == reserve || q.mode == incurred && len(q.parts) == 1
}

func (c httpClient) charge(ctx context.Context, q request, idempotencyKey string) (fields, error) {
	path, body := "/v1/check", partJSON(q.parts[0], q.mode)
	var also []object
	for _, p := range q.parts[1:] {
		if first := q.parts[0]; p.plan == first.plan && p.sharesPlanOf(first.subject) {
			p.plan = ""
		}
		also = append(also, partJSON(p, q.mode))
	}
	if also != nil {
		body["also"], body["any_of"] = also, q.mode == anyOf
	}
	switch {
	case q.mode == reserve:
		path, body["ttl_ms"] = "/v1/reservations", q.ttl.Milliseconds()
	case q.mode == incurred:
		path, body = "/v1/debit", partJSON(q.parts[0], q.mode)
	}
	var res struct {
		decision
		ID string `json:"id"`
	}
	start := time.Now()
	err := c.call(ctx, path, body, idempotencyKey, &res)
	f := fieldsOf(res.decision).without("delay_ms")
	if q.mode == incurred { // A debit has only one part, which the response does not list.
		return f.without("parts"), err
	}
	return f.with(idField, res.ID).with("delay_ms", time.Since(start).Milliseconds()), err
}

func (c httpClient) settle(ctx context.Context, id string, costs []int64) (fields, error) {
	var res settlement
	err := c.call(ctx, "/v1/reservations/"+id+"/settle", object{"costs": costs}, "", &res)
	return fieldsOf(res), err
}

func (c httpClient) cancel(ctx context.Context, id string) (fields, error) {
	var res settlement
	err := c.call(ctx, "/v1/reservations/cancel", object{"id": id}, "", &res)
	return fieldsOf(res), err
}

func (c httpClient) listReservations(ctx context.Context, id keyID) (map[string]int64, error) {
	var res struct {
		Reservations []struct {
			ID        string
			Estimates []struct{ Cost int64 }
		}
	}
	err := c.call(ctx, "/v1/reservations?"+url.Values{"policy": {id.policy.name}, "key": {id.key}}.Encode(), nil, "", &res)
	units := map[string]int64{}
	for _, r := range res.Reservations {
		for _, x := range r.Estimates {
			units[r.ID] += x.Cost
		}
	}
	return units, err
}

func (c httpClient) peek(ctx context.Context, s subject) (fields, error) {
	var res decision
	err := c.call(ctx, "/v1/peek", subjectJSON(s), "", &res)
	return fieldsOf(res), err
}

func (c httpClient) get(ctx context.Context, s subject) (fields, error) {
	query := url.Values{"policy": {s.policy.name}, "key": {s.key}, "plan": {s.plan}}
	var res keyStatus
	err := c.call(ctx, "/v1/key?"+query.Encode(), nil, "", &res)
	return fieldsOf(res), err
}

func (c httpClient) lookUp(ctx context.Context, key string) (map[string]fields, error) {
	var res struct {
		Statuses []struct {
			keyStatus
			Policy string `json:"policy"`
		} `json:"statuses"`
	}
	err := c.call(ctx, "/v1/key/policies?key="+url.QueryEscape(key), nil, "", &res)
	byPolicy := map[string]fields{}
	for _, s := range res.Statuses {
		byPolicy[s.Policy] = fieldsOf(s.keyStatus)
	}
	return byPolicy, err
}

func (c httpClient) list(ctx context.Context, p *policySpec, which selection, plan *string) (map[string]fields, error) {
	query := url.Values{"policy": {p.name}, "select": {string(which)}, "page_size": {"2"}}
	if plan != nil {
		query.Set("plan", *plan)
		query.Set("no_plan", fmt.Sprint(*plan == ""))
	}
	byKey := map[string]fields{}
	for {
		var res struct {
			Keys []keyStatus `json:"keys"`
			Next string      `json:"next_page_token"`
		}
		err := c.call(ctx, "/v1/keys?"+query.Encode(), nil, "", &res)
		for _, s := range res.Keys {
			byKey[s.Key] = fieldsOf(s)
		}
		if err != nil || res.Next == "" {
			return byKey, err
		}
		query.Set("page_token", res.Next)
	}
}

func (c httpClient) release(ctx context.Context, p *policySpec) (fields, error) {
	var res struct{ Units int64 }
	err := c.call(ctx, "/v1/keys/release-assumed", object{"policy": p.name}, "", &res)
	return fields{"units": res.Units}, err
}

func (c httpClient) explainExport(ctx context.Context, p *policySpec) (fields, error) {
	var res struct{ Incomplete []struct{ Reason string } }
	err := c.call(ctx, "/v1/keys?select=previous&policy="+p.name, nil, "", &res)
	var reasons []string
	for _, x := range res.Incomplete {
		reasons = append(reasons, x.Reason)
	}
	return fields{"incomplete": strings.Join(reasons, " ")}, err
}

func (httpClient) offers(keyChange) bool { return true }

func (c httpClient) change(ctx context.Context, x keyChange, idempotencyKey string) (fields, error) {
	body := subjectJSON(x.subject)
	if x.window > 0 {
		body["window"] = x.windowName()
	}
	if x.period != (span{}) {
		body["period_start_ms"], body["period_end_ms"] = x.period.start, x.period.end
	}
	if x.eventTime != 0 {
		body["event_time_ms"] = x.eventTime
	}
	if x.also != nil {
		body["blocked"], body["unblock"] = x.action == blockAction, x.action == unblockAction
		second := maps.Clone(body)
		second["policy"] = x.also.name
		return fields{}, c.call(ctx, "/v1/keys/batch", object{"changes": []object{body, second}}, idempotencyKey, &struct{}{})
	}
	switch {
	case x.record.plan != "":
		body["plan"] = x.record.plan
	case x.record.limit == unlimited:
		body["unlimited"] = true
	case x.record.limit > 0:
		body["limit"] = x.record.limit
	case x.duration > 0:
		body["for_ms"] = x.duration.Milliseconds()
	case x.amount > 0:
		body["amount"] = x.amount
	}
	if x.action == unsetAction && body["window"] == nil {
		body["all"] = true
	}
	if x.reference != "" {
		body["reference"] = x.reference
	}
	if x.chargedAt != 0 {
		body["charged_at_ms"] = x.chargedAt
	} else if x.action == refundAction {
		body["charged_at_ms"] = "now"
	}
	var res struct {
		adjustment
		Status keyStatus `json:"status"`
	}
	err := c.call(ctx, "/v1/keys/"+string(x.action), body, idempotencyKey, &res)
	return res.addTo(fieldsOf(res.Status)), err
}

// A proxyClient uses forward authentication, as nginx does.
type proxyClient struct{ webNode }

func (proxyClient) serves(q request) bool {
	return q.mode == allOf && len(q.parts) == 1 && !q.isDebit()
}

func (c proxyClient) charge(ctx context.Context, q request, _ string) (fields, error) {
	p, start := q.parts[0], time.Now()
	path := fmt.Sprintf("/v1/auth/%s/key=%s,cost=%d", p.policy.name, p.key, p.cost)
	if p.plan != "" {
		path += ",plan=" + p.plan
	}
	res, text, err := c.send(ctx, path, nil, http.Header{"X-Forwarded-For": {"127.0.0.1"}})
	if err != nil {
		return nil, err
	}
	switch shadow := res.Header.Get("RateLimit-Shadow"); res.StatusCode {
	case http.StatusOK:
		return fields{"allowed": true, "shadow": shadow != "", "reason": shadow, "delay_ms": time.Since(start).Milliseconds()}, nil
	case http.StatusTooManyRequests:
		return fields{"allowed": false, "reason": res.Header.Get("RateLimit-Reason")}, nil
	case http.StatusServiceUnavailable:
		return nil, fmt.Errorf("%w: %s", errUnavailable, text)
	}
	return nil, fmt.Errorf("%s: %s", res.Status, text)
}

// A consoleClient reads the pages of the web console.
type consoleClient struct{ webNode }

func (c consoleClient) page(ctx context.Context, path string) (string, error) {
	res, text, err := c.send(ctx, path, nil, nil)
	if err == nil && res.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", res.Status, text)
	}
	return string(text), err
}

var (
	consoleVerdict  = regexp.MustCompile(`<strong>(Denied|Allowed)`)
	consoleUsed     = regexp.MustCompile(`(?:<p class="figure">|after spending )(\d+)(?: <small>(?:of|used,)|</small>)`)
	consoleReserved = regexp.MustCompile(`<dt>Reserved</dt><dd>(\d+)<`)
	consoleAssumed  = regexp.MustCompile(`<dt>Assumed</dt><dd>(\d+)<`)
	consoleReleased = regexp.MustCompile(`<dt>Released</dt><dd>(\d+)<`)
	consoleDrawn    = regexp.MustCompile(`<dt>Paid by the balance</dt><dd>(\d+)<`)
	consoleLeased   = regexp.MustCompile(`<dt>Leased</dt><dd>(\d+)<`)
	consoleLeft     = regexp.MustCompile(`<dt>Remaining</dt><dd>(\d+)<`)
	consolePeriod   = regexp.MustCompile(`(?s)<dt>From</dt>.*?</dl>`)
	consoleNearest  = regexp.MustCompile(`(?s)<h2>Keys nearest to their limit</h2>.*?</section>`)
	consoleRow      = regexp.MustCompile(`(?s)<tr><td><a href="[^"]*key=(\w+).*?<td class="n">(\d+)[ <]`)
)

// numberIn returns the number that the first group of pattern matches in a page, or 0 if the page lacks it.
func numberIn(page string, pattern *regexp.Regexp) (n int64) {
	if match := pattern.FindStringSubmatch(page); match != nil {
		n, _ = strconv.ParseInt(match[1], 10, 64) // The group has only digits.
	}
	return n
}

func (c consoleClient) get(ctx context.Context, s subject) (fields, error) {
	if s.plan != "" {
		return nil, errNotOffered
	}
	page, err := c.page(ctx, "/console/key?policy="+s.policy.name+"&key="+s.key)
	if err != nil {
		return nil, err
	}
	verdict := consoleVerdict.FindStringSubmatch(page)
	if verdict == nil {
		return nil, fmt.Errorf("the page does not say whether the key is allowed: %s", page)
	}
	page = consolePeriod.ReplaceAllString(page, "") // The card of an ended period repeats some labels of the current one.
	return fields{
		"allowed": verdict[1] == "Allowed", "used": numberIn(page, consoleUsed), "remaining": numberIn(page, consoleLeft),
		"reserved": numberIn(page, consoleReserved), "leased": numberIn(page, consoleLeased), "drawn": numberIn(page, consoleDrawn),
		"assumed": numberIn(page, consoleAssumed), "released": numberIn(page, consoleReleased),
	}, nil
}

func (c consoleClient) list(ctx context.Context, p *policySpec, which selection, plan *string) (map[string]fields, error) {
	if which != keysInUse {
		return nil, errNotOffered
	}
	path := "/console/policy?name=" + p.name
	if plan != nil {
		path += "&plan=" + cmp.Or(*plan, "*")
	}
	page, err := c.page(ctx, path)
	byKey := map[string]fields{}
	for _, row := range consoleRow.FindAllStringSubmatch(consoleNearest.FindString(page), -1) {
		used, _ := strconv.ParseInt(row[2], 10, 64) // The group has only digits.
		byKey[row[1]] = fields{"used": used}
	}
	return byKey, err
}
