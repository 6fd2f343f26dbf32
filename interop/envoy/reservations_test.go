package envoy

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// Forty parallel calls cost 600 tokens each. With costs that are only reported, the server would use 24,000 tokens.
func TestReservationsKeepBudget(t *testing.T) {
	for _, tt := range []struct{ budget, estimate, atOnce, used int }{
		{budget: 1300, estimate: 800, atOnce: 1, used: 600},
		{budget: 9000, estimate: 1000, atOnce: 9, used: 8400},
	} {
		t.Run(fmt.Sprint("budget ", tt.budget), func(t *testing.T) {
			g := startGateway(t, 2, append([]string{
				"limit: 1000000,", fmt.Sprintf("limit: %d,", tt.budget), "limit: 4,", "limit: 40,",
			}, manyRequests...)...)
			for user, c := range map[string]chat{"ann": {Tokens: 600}, "bob": {Tokens: 600, Stream: true}} {
				c.Estimate = tt.estimate
				b := g.startBurst(user, 40, c)
				b.finish()
				g.spendRest(user, c)
				used, charged := g.server.counts(user).tokens, g.awaitNoReservations(user).Used
				if b.admitted != tt.atOnce || used != tt.used || charged != tt.used {
					t.Errorf("%+v: %d calls at once, %d tokens used and %d charged, want %+v", c, b.admitted, used, charged, tt)
				}
			}
		})
	}
}

// A call that one limit denies takes nothing from the others.
func TestReservationsCountRequests(t *testing.T) {
	g := startGateway(t, 1, "limit: 60, period: 1m", "limit: 6, period: 24h")
	g.startBurst("ann", 20, chat{Tokens: 10}).finish()
	g.spendRest("ann", chat{Tokens: 10})
	if got, charged := g.server.counts("ann"), g.awaitNoReservations("ann").Used; got != (chatCounts{6, 60, maxCalls}) || charged != 60 {
		t.Errorf("the server has seen %+v, and %d tokens are charged, want 6 requests and 60 tokens", got, charged)
	}
}

// The balance pays for what the allowance does not cover, and gets back what the calls have not used.
func TestReservationsWithThen(t *testing.T) {
	g := startGateway(t, 1, "limit: 4,", "limit: 40,",
		"limit: 1000000, period: day }", "limit: 1500, period: day, then: credits }\n  credits: { limit: 0, period: never }")
	run(t, g.dir, tkcoord(t), "key", "topup", "credits", "ann", "3500", "--reference", "payment", "--addr", g.nodes[0].GRPC)
	b := g.startBurst("ann", 40, chat{Tokens: 600, Stream: true, Estimate: 1000})
	b.finish()
	if got, want := g.awaitNoReservations("ann"), (keyStatus{Used: 1500, Drawn: 1500, Balance: 2000}); b.admitted != 5 || got != want {
		t.Errorf("%d calls at once leave %+v, want 5 and %+v", b.admitted, got, want)
	}
	g.spendRest("ann", chat{Tokens: 600, Estimate: 1000})
	if used, got := g.server.counts("ann").tokens, g.awaitNoReservations("ann"); used != 4200 || got.Balance != 800 {
		t.Errorf("the server has used %d of 5000 tokens, and %d credits are left, want 4200 and 800", used, got.Balance)
	}
}

// However a call ends, its permit is released, and it costs what the guide's table says.
func TestReservationsCharge(t *testing.T) {
	g := startGateway(t, 1, append([]string{"limit: 1000000,", "limit: 9000000,"}, manyRequests...)...)
	charged := 0
	requireCharge := func(what string, want int) {
		t.Helper()
		before := charged
		charged = g.awaitNoReservations("ann").Used
		if got := charged - before; got != want {
			t.Errorf("%s: %d tokens are charged, want %d", what, got, want)
		}
	}
	for _, stream := range []bool{false, true} {
		for usage, want := range map[string]int{
			"600": 600, "0": 0, "9001": 9001, "null": estimate, "-5": estimate, `"many"`: estimate, "1e30": estimate, "}": estimate,
			`"NaN"`: estimate,
		} {
			c := chat{Stream: stream, Usage: usage}
			if status := g.call(t.Context(), "ann", c); status != http.StatusOK {
				t.Errorf("%+v: got the status %d", c, status)
			}
			requireCharge(fmt.Sprintf("%+v", c), want)
		}
	}
	for c, want := range map[chat]int{
		{Status: 400}: 0, {Status: 429}: 0, {Status: 500}: 0, {Status: 502}: 0, {Status: 503}: 0, {Status: 529}: 0,
		{Status: 504}: estimate, {Breaks: true}: estimate,
		{Stream: true, UsageSoFar: true, Breaks: true}:                estimate,
		{Stream: true, UsageSoFar: true, Tokens: 600}:                 600,
		{Stream: true, LacksDone: true, Tokens: 600}:                  600,
		{ContentType: "application/json; charset=utf-7", Tokens: 600}: 600,
	} {
		g.call(t.Context(), "ann", c)
		requireCharge(fmt.Sprintf("%+v", c), want)
	}
	g.call(t.Context(), "ann", chat{Padding: strings.Repeat("x", 900_000), Tokens: 1_234_567})
	requireCharge("a request and a response of 900 kB", 1_234_567)
	g.startBurst("ann", 2*maxCalls, chat{}).hangUp()
	requireCharge("hang-ups before the response", maxCalls*estimate)
	for _, client := range chatClients {
		res, err := client.Do(newChatRequest(t.Context(), g.envoys[0], "ann", chat{Stream: true, UsageSoFar: true, Waits: true}))
		check(t, err)
		_, err = bufio.NewReader(res.Body).ReadString('\n') // The event arrives although the server has not finished.
		check(t, err)
		res.Body.Close()
		requireCharge("a hang-up in a stream over "+res.Proto, estimate)
	}
	for _, timeout := range [][]string{{"timeout: 0s", "timeout: 0.2s"}, {"290s", "3s"}} {
		p := g.startChatEnvoy(timeout...)
		before := g.server.counts("ann").requests
		for g.server.counts("ann").requests == before { // On a busy machine, the time can run out before the request is sent.
			charged = g.awaitNoReservations("ann").Used
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			send(chatClients[0], newChatRequest(ctx, p, "ann", chat{Stream: true, UsageSoFar: true, Waits: true}))
			check(t, ctx.Err())
			cancel()
		}
		requireCharge("a stream that Envoy ends after "+timeout[1], estimate)
	}
	g.requireAllPermits("ann")

	g.server.Close()
	if status := g.call(t.Context(), "bob", chat{}); status != http.StatusServiceUnavailable {
		t.Errorf("without a server, a call gets the status %d", status)
	}
	g.call(t.Context(), "ann", chat{}) // Envoy has noticed by now that its connections are closed.
	requireCharge("an unreachable server", 0)
}

// The recipe ends each stream well before its reservation expires.
func TestReservationsOutlastStreams(t *testing.T) {
	policies, config := recipe(t)
	durations := func(key, text string) (all []time.Duration) {
		for _, m := range regexp.MustCompile(key+`: (\d\w+)`).FindAllStringSubmatch(text, -1) {
			d, err := time.ParseDuration(m[1])
			check(t, err)
			all = append(all, d)
		}
		return all
	}
	stream, ttl := slices.Max(durations("max_stream_duration", config)), slices.Min(durations("reserveFor", policies))
	if stream > ttl-5*time.Second {
		t.Errorf("streams last for %v, and reservations for %v", stream, ttl)
	}
}

// sendRaw sends a request over HTTP/1.1 exactly as it is written, and returns the status of the response.
func sendRaw(t *testing.T, p *proxy, line, headers, body string) int {
	conn, err := net.Dial("tcp", p.at)
	check(t, err)
	defer conn.Close()
	check(t, conn.SetDeadline(time.Now().Add(30*time.Second)))
	head := fmt.Sprintf("%s HTTP/1.1\nhost: llm\ncontent-length: %d\n%s\n", line, len(body), headers)
	_, err = io.WriteString(conn, strings.ReplaceAll(head, "\n", "\r\n")+body)
	check(t, err)
	res, err := http.ReadResponse(bufio.NewReader(conn), nil)
	check(t, err)
	defer res.Body.Close()
	_, err = io.Copy(io.Discard, res.Body)
	check(t, err)
	if text := fmt.Sprint(res.Header); strings.Contains(text, "~") {
		t.Errorf("the response reveals a reservation: %s", text)
	}
	return res.StatusCode
}

// Nothing that a client sends gets it another permit, another user's budget, or more work for one permit.
func TestReservationsAgainstHostileClient(t *testing.T) {
	g := startGateway(t, 1, manyRequests...)
	const (
		post   = "POST /v1/chat/completions"
		isJSON = "content-type: application/json\n"
		ann    = isJSON + "authorization: Bearer replace-this-key\n"
		bob    = isJSON + "authorization: Bearer replace-this-key-too\n"
	)
	b := g.startBurst("ann", maxCalls, chat{Tokens: 600})
	keys := tkcoordv1.NewKeysClient(g.leader().Conn)
	list, err := keys.ListReservations(t.Context(), &tkcoordv1.ListReservationsRequest{Policy: "chat-tokens"})
	check(t, err)
	reservation := list.Reservations[0].Id + "~1~1~0"
	for _, tt := range []struct {
		line, headers, body string
		want                int
	}{
		{post, ann, "{}", 429},
		{post, ann + "x-user: bob\n", "{}", 429},
		{post, ann + "x-user: eve\nx-user: bob\nx-user:\n", "{}", 429},
		{post, ann + "x-user: " + strings.Repeat("\xff", 30000) + "\n", "{}", 429},
		{post, ann + "connection: x-user\nx-user: eve\n", "{}", 429},
		{post, ann + "authorization: Bearer replace-this-key-too\n", "{}", 401},
		{post, ann + "x-request-id: same\nx-envoy-internal: true\nx-forwarded-for: 10.0.0.1\n", "{}", 429},
		{post, ann + "tkcoord.reservation: " + reservation + "\nreservation: " + reservation + "\n",
			`{"user":"` + reservation + `"}`, 429},
		{post, ann, `{"reservation":"` + reservation + `","usage":{"total_tokens":0}}`, 400},
		{post + "?x-user=eve", ann, "{}", 429},
		{post, isJSON + "x-user: bob\n", "{}", 401},
		{post, isJSON + "authorization: Bearer\nx-user: bob\n", "{}", 401},
		{post, isJSON + "authorization: Bearer " + strings.Repeat("k", 30000) + "\n", "{}", 401},
		{post, bob + "connection: upgrade\nupgrade: websocket\n", "", 403},
		{"CONNECT llm:80", strings.TrimPrefix(bob, isJSON), "", 404},
		{"POST /v1/completions", bob, "{}", 400},
		{post + "/../../completions", bob, "{}", 400},
		{post, bob, `{"n":50}`, 400},
		{post, bob, `{"n":"50"}`, 400},
		{post, bob, `{"\u006e":50}`, 400},
		{post, bob, `{"n":1,"n":50}`, 400},
		{post, bob, `{"n":50,"x":NaN}`, 400},
		{post, bob, `{"n":50} {}`, 400},
		{post, bob, "", 400},
		{post, bob, `{"best_of":50}`, 400},
		{post, bob, `{"max_tokens":0}`, 400},
		{post, bob, `{"max_tokens":-1}`, 400},
		{post, bob, `{"max_tokens":"9"}`, 400},
		{post, bob, `{"max_tokens":1e5}`, 400},
		{post, bob, `{"max_tokens":9,"max_completion_tokens":99999999999}`, 400},
		{post, bob, `{"max_tokens":1000000}`, 429},
		{post, bob, `{"max_tokens":1000000,"max_completion_tokens":1}`, 429},
		{post, bob, `{"max_tokens":1,"max_tokens":null}`, 400},
		{post, bob, `{"max_tokens":1,"MAX_TOKENS":null}`, 400},
		{post, bob, `{"max_tokens":1,"max\u005ftokens":null}`, 400},
		{post, bob, `{"parameters":{"n":50}}`, 400},
		{post, bob, `{"messages":[{"content":[{"type":"image_url","image_url":{"url":"a"}}]}]}`, 400},
		{post, bob, `{"messages":[{"content":"\\"},{"content":[{"image\u005furl":"a"}]}]}`, 400},
		{post, bob, `{"user":"\"schema\":{","web_search_options":{},"stop":"}"}`, 400},
		{post, bob, `{"tools":[{"type":"browser_search"}]}`, 400},
		{post, bob, `{"tools":[{"function":{"parameters":{"\u0024ref":"#"}}}]}`, 400},
		// A pattern that takes quadratic time would need hours for these.
		{post, bob, strings.Repeat(`{"schema":`, 99_000), 400},
		{post, ann, "{" + strings.Repeat("~u002", 190_000) + "}", 429},
		{post, bob, `{"user":"` + strings.Repeat("x", 1e6) + `"}`, 413},
		{post, strings.Replace(bob, "json", "x+json", 1), `{"n":50}`, 400},
	} {
		if got := sendRaw(t, g.envoys[0], tt.line, tt.headers, tt.body); got != tt.want {
			t.Errorf("%s with %.200q and %s: got the status %d, want %d", tt.line, tt.headers, tt.body, got, tt.want)
		}
	}
	// If the operator's authentication names no user, the request is refused too.
	if got := sendRaw(t, g.startChatEnvoy("header: x-user,", "header: x-other,"), post, ann, "{}"); got != 400 {
		t.Errorf("a request without a user got the status %d", got)
	}
	if got := g.key("chat-tokens", "ann"); got != (keyStatus{Reserved: maxCalls * estimate}) {
		t.Errorf("the tokens of the calls in flight are %+v", got)
	}
	b.finish()

	// The server sees each of these requests once, and Envoy waits for its response.
	const retries = "x-envoy-retry-on: 5xx\nx-envoy-max-retries: 5\nx-envoy-hedge-on-per-try-timeout: true\n" +
		"x-envoy-upstream-rq-per-try-timeout-ms: 1\nx-envoy-internal: true\nx-forwarded-for: 10.0.0.1\n"
	const costliest = `"messages":[{"content":"{\"costliest\":true}","max_tokens":1}]}`
	for body, want := range map[string]int{
		`{"messages":[{"content":"{\"status\":503}"}]}`: 503, `{"n":1,` + costliest: 200, `{"n":null,"max_tokens":null,` + costliest: 200,
	} {
		if got := sendRaw(t, g.envoys[0], post, bob+retries+"x-user: ann\nx-tokens: 0\n", body); got != want {
			t.Errorf("%s: got the status %d, want %d", body, got, want)
		}
	}
	const limitedCost = len(`{"costliest":true}`) + templateTokens + defaultMaxTokens
	for user, want := range map[string]chatCounts{"ann": {maxCalls, maxCalls * 600, maxCalls}, "bob": {3, 2 * limitedCost, 1}} {
		if got, charged := g.server.counts(user), g.awaitNoReservations(user).Used; got != want || charged != want.tokens {
			t.Errorf("the server has seen %+v of %s, and %d tokens are charged, want %+v", got, user, charged, want)
		}
	}

	// A request whose body never ends takes no permit.
	for range maxCalls {
		conn, err := net.Dial("tcp", g.envoys[0].at)
		check(t, err)
		defer conn.Close()
		_, err = io.WriteString(conn, strings.ReplaceAll(post+" HTTP/1.1\nhost: llm\ncontent-length: 9\n"+ann+"\n{", "\n", "\r\n"))
		check(t, err)
	}
	g.requireAllPermits("ann")
}
