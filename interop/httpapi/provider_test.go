package httpapi

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"path"
	"regexp"
	"strings"
	"sync"
	"time"
)

// These are the tokens that the provider bills.
const (
	imageTokens     = 1445
	documentTokens  = 20_000
	contextWindow   = 30_000
	unlimitedOutput = 200_000
	// cachedTokens are the part of each prompt that comes from the provider's cache.
	cachedTokens = 4
)

var llmUserPattern = regexp.MustCompile(`user-\d+`)

// A provider serves the APIs of OpenAI and Anthropic at the highest plausible cost: each byte of text is a
// token, and each answer reaches its limit, mostly with hidden reasoning. The text of a request names its
// user, and may have one of these commands:
//
//   - REFUSE responds with 429, and CRASH with 500. They bill nothing.
//   - EXPIRE responds with 504, as a load balancer does while the model is still working.
//   - CUT marks an answer of the Responses API as incomplete.
//   - SEPARATE puts a line separator of Unicode, which JSON need not escape, into a stream.
//   - GARBLE responds with a body that LiteLLM cannot parse.
//   - REJECT responds with 400 and the answer, as Groq does if the answer does not match its schema.
//   - OVERLOAD ends a stream with an error event, which arrives together with the first word.
//   - HOLD pauses the response until release is called. A stream pauses after its first word.
//   - STALL sends only the headers, and MUTE not even those.
//   - BREAK closes the connection before the end of the answer. A stream has all its text by then.
type provider struct {
	// onBill is called with a user's total before the response is sent.
	onBill func(user string, total int)
	// price returns the cost of an answer. If it is nil, each token costs 1.
	price func(model string, input, output int) int

	mu       sync.Mutex
	accounts map[string]account
}

type account struct {
	requests, tokens, lastOutput int
	// inFlight is the number of billed requests that have neither ended nor lost their connection.
	inFlight   int
	isReleased bool
}

func (p *provider) update(user string, change func(*account)) account {
	p.mu.Lock()
	defer p.mu.Unlock()
	a := p.accounts[user]
	change(&a)
	p.accounts[user] = a
	return a
}

func (p *provider) account(user string) account { return p.update(user, func(*account) {}) }

func (p *provider) release(user string) { p.update(user, func(a *account) { a.isReleased = true }) }

func (p *provider) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var request map[string]any
	body, err := io.ReadAll(r.Body)
	if err != nil || json.Unmarshal(body, &request) != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	user, endpoint := string(llmUserPattern.Find(body)), path.Base(r.URL.Path)
	has := func(text string) bool { return strings.Contains(string(body), text) }
	w.Header().Set("Content-Type", "application/json")
	if has("REFUSE") {
		p.update(user, func(a *account) { a.requests++ })
		http.Error(w, `{"error": {"type": "rate_limit_error", "message": "busy"}}`, http.StatusTooManyRequests)
		return
	}
	if has("CRASH") {
		p.update(user, func(a *account) { a.requests++ })
		http.Error(w, `{"error": {"type": "server_error", "message": "sorry"}}`, http.StatusInternalServerError)
		return
	}
	delete(request, "metadata") // The model does not read it.
	input, output := billInput(request), billOutput(request)
	if !strings.Contains(r.Header.Get("Anthropic-Beta"), "context-1m") {
		input = min(input, contextWindow)
	}
	if endpoint == "embeddings" {
		input, output = billInput(request["input"]), 0
	}
	cost := input + output
	if p.price != nil {
		cost = p.price(fmt.Sprint(request["model"]), input, output)
	}
	defer p.update(user, func(a *account) { a.inFlight-- })
	p.onBill(user, p.update(user, func(a *account) {
		a.requests++
		a.inFlight++
		a.tokens += cost
		a.lastOutput = output
	}).tokens)

	answer, events := renderAnswer(endpoint, input, output, has(`"include_usage":true`) || has(`"include_usage": true`))
	head, tail := "", answer
	if request["stream"] == true {
		w.Header().Set("Content-Type", "text/event-stream")
		head, tail = renderEvents(events[:3]), renderEvents(events[3:])
	}
	switch {
	case has("EXPIRE"):
		http.Error(w, "timeout", http.StatusGatewayTimeout)
		return
	case has("REJECT"):
		http.Error(w, `{"error": {"type": "invalid_request_error", "message": "bad", "failed_generation": "word"}}`, http.StatusBadRequest)
		return
	case has("OVERLOAD"):
		head, tail = head+renderEvents([]string{`{"type":"error","error":{"type":"overloaded_error","message":"busy"}}`}), ""
	case has("CUT"):
		tail = strings.NewReplacer("response.completed", "response.incomplete",
			`"completed","output"`, `"incomplete","incomplete_details":{"reason":"max_output_tokens"},"output"`).Replace(tail)
	case has("SEPARATE"):
		head = strings.Replace(head, "a ", "a\u2028", 1)
	case has("GARBLE"):
		head, tail = "", "{"
	case has("BREAK"):
		head = strings.Replace(head, "word", strings.Repeat("word", output/4), 1)
	case has("MUTE"):
		<-r.Context().Done()
		return
	case has("STALL"):
		head = ""
	}
	fmt.Fprint(w, head)
	if http.NewResponseController(w).Flush() != nil || has("BREAK") {
		panic(http.ErrAbortHandler)
	}
	for isPaused := has("HOLD") || has("STALL"); isPaused && r.Context().Err() == nil; time.Sleep(50 * time.Millisecond) {
		isPaused = !p.account(user).isReleased
	}
	fmt.Fprint(w, tail)
}

func billInput(value any) (tokens int) {
	switch v := value.(type) {
	case string:
		switch {
		case strings.Contains(v, "iVBOR"): // This is the beginning of a PNG file in base64.
			return imageTokens
		case strings.Contains(v, "JVBER"), strings.HasSuffix(v, "stored"): // JVBER begins a PDF file.
			return documentTokens
		}
		return len(v)
	case []any:
		for _, element := range v {
			tokens += billInput(element)
		}
	case map[string]any:
		for _, element := range v {
			tokens += billInput(element)
		}
	}
	return tokens
}

func billOutput(request map[string]any) int {
	if gemini, ok := request["generationConfig"].(map[string]any); ok {
		request = gemini
	}
	number := func(field string) int {
		n, _ := request[field].(float64)
		return int(n)
	}
	limit := max(number("max_tokens"), number("max_completion_tokens"), number("max_output_tokens"), number("maxOutputTokens"))
	return max(number("n"), 1) * cmp.Or(limit, unlimitedOutput)
}

// renderAnswer returns an endpoint's answer as one body and as events. The third event has the first word.
func renderAnswer(endpoint string, input, output int, includeUsage bool) (body string, events []string) {
	openAIUsage := func(in, out string) string {
		return fmt.Sprintf(`"usage":{"%s_tokens":%d,"%s_tokens":%d,"total_tokens":%d,"%[1]s_tokens_details":{"cached_tokens":%[6]d}}`,
			in, input, out, output, input+output, cachedTokens)
	}
	switch endpoint {
	case "embeddings":
		const data = `"data":[{"object":"embedding","index":0,"embedding":[0.5]}]`
		return fmt.Sprintf(`{"object":"list","model":"m",%s,"usage":{"prompt_tokens":%d,"total_tokens":%[2]d}}`, data, input), nil
	case "responses":
		const (
			start = `{"id":"resp_1","object":"response","created_at":1,"model":"gpt-4o",`
			item  = `{"id":"msg_1","type":"message","role":"assistant","status":"completed","content":[`
			done  = item + `{"type":"output_text","text":"word","annotations":[]}]}`
		)
		body = start + `"status":"completed","output":[` + done + `],` + openAIUsage("input", "output") + `}`
		return body, []string{
			`{"type":"response.created","response":` + start + `"status":"in_progress","output":[]}}`,
			`{"type":"response.output_item.added","output_index":0,"item":` + item + `]}}`,
			`{"type":"response.output_text.delta","item_id":"msg_1","output_index":0,"content_index":0,"delta":"word"}`,
			`{"type":"response.output_item.done","output_index":0,"item":` + done + `}`,
			`{"type":"response.completed","response":` + body + `}`,
		}
	case "messages":
		const start = `{"id":"msg_1","type":"message","role":"assistant","model":"claude-sonnet-4-5","stop_sequence":null,`
		usage := func(output int) string {
			const format = `"usage":{"input_tokens":%d,"cache_read_input_tokens":%d,"cache_creation_input_tokens":1,"output_tokens":%d}`
			return fmt.Sprintf(format, input-cachedTokens-1, cachedTokens, output)
		}
		return start + `"content":[{"type":"text","text":"word"}],"stop_reason":"end_turn",` + usage(output) + `}`, []string{
			`{"type":"message_start","message":` + start + `"content":[],` + usage(1) + `}}`,
			`{"type":"content_block_start","index":0,"content_block":{"type":"text","text":""}}`,
			`{"type":"content_block_delta","index":0,"delta":{"type":"text_delta","text":"word"}}`,
			`{"type":"content_block_stop","index":0}`,
			`{"type":"message_delta","delta":{"stop_reason":"end_turn"},` + usage(output) + `}`,
			`{"type":"message_stop"}`,
		}
	}
	const start = `{"id":"c","created":1,"model":"gpt-4o","choices":[`
	end := `],` + openAIUsage("prompt", "completion") + `}`
	for _, delta := range []string{`{"role":"assistant"}`, `{"content":"a "}`, `{"content":"word"}`, `{},"finish_reason":"stop"`} {
		events = append(events, start+`{"index":0,"delta":`+delta+`}]}`)
	}
	if includeUsage {
		events = append(events, start+end)
	}
	return start + `{"index":0,"message":{"role":"assistant","content":"word"},"finish_reason":"stop"}` + end, append(events, "[DONE]")
}

func renderEvents(events []string) string {
	var b strings.Builder
	for _, data := range events {
		var event struct{ Type string }
		if json.Unmarshal([]byte(data), &event) == nil && event.Type != "" {
			fmt.Fprintf(&b, "event: %s\n", event.Type)
		}
		fmt.Fprintf(&b, "data: %s\n\n", data)
	}
	return b.String()
}
