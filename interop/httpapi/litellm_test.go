package httpapi

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

// userBudget is the budget of the policy llm-user.
const userBudget = 100_000

// An llmRequest is a request to LiteLLM. In its fields, PROMPT stands for the name of the user.
type llmRequest struct {
	path, fields string
	header       http.Header
}

var (
	llmChat = llmRequest{
		path: "/v1/chat/completions", fields: `"model": "gpt", "max_tokens": 500, "messages": [{"role": "user", "content": "PROMPT"}]`,
	}
	llmMessages   = llmChat.at("/v1/messages").with(`"model": "claude"`)
	llmResponses  = llmRequest{path: "/v1/responses", fields: `"model": "gpt", "max_output_tokens": 500, "input": "PROMPT"`}
	llmEmbeddings = llmRequest{path: "/v1/embeddings", fields: `"model": "embed", "input": ["PROMPT"]`}
)

// with adds fields, which replace earlier fields of the same names.
func (r llmRequest) with(fields string) llmRequest {
	r.fields += ", " + fields
	return r
}

func (r llmRequest) withPart(part string) llmRequest {
	return r.with(`"messages": [{"role": "user", "content": [{"type": "text", "text": "PROMPT"}, ` + part + `]}]`)
}

// withAnswer makes the request continue a conversation, in which the model's answer has the given fields.
func (r llmRequest) withAnswer(fields string) llmRequest {
	const question = `{"role": "user", "content": "PROMPT"}`
	return r.with(`"messages": [` + question + `, {"role": "assistant", "content": "word", ` + fields + `}, ` + question + `]`)
}

func (r llmRequest) withHeader(name, value string) llmRequest {
	r.header = http.Header{name: {value}}
	return r
}

// withCommand adds a command for the provider to the prompt.
func (r llmRequest) withCommand(command string) llmRequest {
	r.fields = strings.ReplaceAll(r.fields, "PROMPT", "PROMPT "+command)
	return r
}

func (r llmRequest) at(path string) llmRequest {
	r.path = path
	return r
}

func (r llmRequest) isStream() bool { return strings.Contains(r.fields, `"stream": true`) }

// llmRoutes returns a request for each endpoint and provider, between which LiteLLM translates.
func llmRoutes() map[string]llmRequest {
	routes := map[string]llmRequest{"embeddings": llmEmbeddings}
	for _, r := range []llmRequest{llmChat, llmResponses, llmMessages} {
		for _, model := range []string{"gpt", "claude", "local"} {
			name := filepath.Base(r.path) + " " + model
			routes[name] = r.with(`"model": "` + model + `"`)
			routes[name+" stream"] = routes[name].with(`"stream": true`)
		}
	}
	return routes
}

// A gateway is a LiteLLM proxy with the hook, or an example of the guide. Its test fails as soon as the provider
// bills a user for more than the user has reserved or was charged.
type gateway struct {
	cluster               *cluster
	operator              http.Client
	provider              *provider
	url, dir, interpreter string
	env                   []string // has the addresses of the cluster and of the provider
	users                 atomic.Int64
	// unmetered has the names of the users whose calls need no reservation.
	unmetered sync.Map
}

func installLiteLLM(t *testing.T) (interpreter string) {
	needLong(t)
	return python(t, "litellm", "interop/httpapi/testdata/litellm/requirements.txt")
}

// TestInstallLiteLLM fills the cache for the other tests, which .ci/nightly runs without a network.
func TestInstallLiteLLM(t *testing.T) { installLiteLLM(t) }

// guideExample returns the block of code that the guide to LLM gateways asks its reader to save under a name.
func guideExample(t *testing.T, name string) string {
	return pageExample(t, "docs/developers/llm-gateways.md", name)
}

// pageExample returns the first block of code after a page has mentioned the name of a file.
func pageExample(t *testing.T, page, name string) string {
	_, rest, isFound := strings.Cut(read(t, page), "`"+name+"`")
	if !isFound {
		t.Fatalf("%s has no file %s", page, name)
	}
	_, rest, _ = strings.Cut(rest, "\n```")
	_, rest, _ = strings.Cut(rest, "\n")
	example, _, _ := strings.Cut(rest, "```")
	return example
}

func startLiteLLM(t *testing.T, hook string, settings ...string) *gateway {
	interpreter := installLiteLLM(t)
	l := startProvider(t)
	check(t, os.CopyFS(l.dir, os.DirFS("testdata/litellm")))
	check(t, os.CopyFS(l.dir, os.DirFS("../../clients/python/src")))
	for _, name := range []string{"budgets.py", "money.py"} {
		write(t, l.dir, name, guideExample(t, name))
	}
	env := append([]string{
		"HOOK=" + hook, "PYTHONPATH=" + l.dir, "CLOSED_URL=http://" + freeAddress(t),
		"LITELLM_LOCAL_MODEL_COST_MAP=True", "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS=True", "INITIAL_RETRY_DELAY=0", "JITTER=0",
	}, settings...)
	l.interpreter = interpreter
	l.serve(t, env, interpreter, filepath.Join(filepath.Dir(interpreter), "litellm"), "--config=config.yaml", "--host="+loopback)
	return l
}

// startProvider starts the cluster and the provider of a gateway.
func startProvider(t *testing.T) *gateway {
	l := &gateway{dir: t.TempDir()}
	l.cluster = startCluster(t, true)
	file := func(name string) string { return filepath.Join(l.cluster.tlsDir, name+".pem") }
	certificate, err := tls.LoadX509KeyPair(file("client-ops"), file("client-ops-key"))
	check(t, err)
	l.operator.Transport = l.cluster.transport(t, certificate)
	l.provider = &provider{accounts: map[string]account{}, onBill: func(user string, total int) {
		if _, ok := l.unmetered.Load(user); ok {
			return
		}
		if u := l.usage(t, "llm-user", user); total > u.Used+u.Reserved {
			t.Errorf("the provider bills %q for %d tokens, but the cluster has %+v", user, total, u)
		}
	}}
	server := httptest.NewServer(l.provider)
	t.Cleanup(server.Close)

	l.env = []string{
		"TKCOORD_URLS=https://" + strings.Join(l.cluster.api, ",https://"),
		"TKCOORD_TLS_CA=" + file("ca"), "TKCOORD_TLS_CERT=" + file("proxy"), "TKCOORD_TLS_KEY=" + file("proxy-key"),
	}
	for _, name := range []string{"OPENAI", "ANTHROPIC", "GEMINI", "HOSTED_VLLM"} {
		l.env = append(l.env, name+"_API_BASE="+server.URL, name+"_API_KEY=none")
	}
	return l
}

// serve starts the gateway's program, which must take the flag --port.
func (l *gateway) serve(t *testing.T, env []string, argv ...string) {
	address := freeAddress(t)
	_, port, _ := net.SplitHostPort(address)
	l.url = "http://" + address
	serve(t, l.dir, address, slices.Concat(l.env, env), append(argv, "--port="+port)...)
}

// operate sends a request with the role of an operator.
func (l *gateway) operate(t *testing.T, path, body string, result any) {
	t.Helper()
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	req, err := http.NewRequestWithContext(t.Context(), method, "https://"+l.cluster.api[0]+path, strings.NewReader(body))
	check(t, err)
	res, err := l.operator.Do(req)
	check(t, err)
	defer res.Body.Close()
	if err := json.NewDecoder(res.Body).Decode(result); err != nil || res.StatusCode != http.StatusOK {
		t.Fatalf("%s: %s, %v", path, res.Status, err)
	}
}

type keyUsage struct{ Used, Reserved int }

// usage may be called from any goroutine.
func (l *gateway) usage(t *testing.T, policy, key string) (u keyUsage) {
	res, err := l.operator.Get("https://" + l.cluster.api[0] + "/v1/key?policy=" + policy + "&key=" + key)
	if err != nil {
		t.Error(err)
		return u
	}
	defer res.Body.Close()
	if err := json.NewDecoder(res.Body).Decode(&u); err != nil || res.StatusCode != http.StatusOK {
		t.Errorf("cannot get the key %q: %s, %v", key, res.Status, err)
	}
	return u
}

// run runs a subtest with a new user.
func (l *gateway) run(t *testing.T, name string, test func(*testing.T, llmUser)) {
	t.Run(name, func(t *testing.T) { test(t, l.newUser(t)) })
}

func (l *gateway) newUser(t *testing.T) llmUser {
	u := llmUser{l, t, fmt.Sprint("user-", l.users.Add(1))}
	t.Log("the user is", u.name)
	t.Cleanup(func() { l.provider.release(u.name) })
	return u
}

type llmUser struct {
	proxy *gateway
	t     *testing.T
	name  string
}

func (u llmUser) open(ctx context.Context, r llmRequest) (*http.Response, error) {
	body := "{" + strings.ReplaceAll(r.fields, "PROMPT", u.name) + "}"
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, u.proxy.url+r.path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	maps.Copy(req.Header, r.header)
	req.Header.Set("Authorization", "Bearer "+u.name)
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("X-Litellm-Call-Id", "chosen-by-the-client")
	return (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
}

// send reads the whole response. The status is 0 after an error.
func (u llmUser) send(r llmRequest) response {
	res, err := u.open(u.t.Context(), r)
	if err != nil {
		return response{body: err.Error()}
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		return response{body: err.Error()}
	}
	return response{res.StatusCode, res.Header, string(body)}
}

func (u llmUser) billed() account { return u.proxy.provider.account(u.name) }

func (u llmUser) permits() int { return u.proxy.usage(u.t, "llm-calls", u.name).Used }

// charged waits until the user's reservations are settled and its permits are free, and returns the user's tokens.
func (u llmUser) charged() int {
	u.t.Helper()
	var usage keyUsage
	await(u.t, "the reservations are settled", func() bool {
		usage = u.proxy.usage(u.t, "llm-user", u.name)
		return usage.Reserved == 0 && u.permits() == 0
	})
	return usage.Used
}

func (u llmUser) wantCharge(want int) {
	u.t.Helper()
	if got := u.charged(); got != want {
		u.t.Errorf("%d tokens were charged, want %d; the provider has %+v", got, want, u.billed())
	}
}

func (u llmUser) wantBillCovered() {
	u.t.Helper()
	if got := u.charged(); got < u.billed().tokens || got > userBudget {
		u.t.Errorf("%d tokens were charged, and the provider has %+v", got, u.billed())
	}
}

// wantServed sends a request that must succeed, after which the charges must equal the provider's bill.
func (u llmUser) wantServed(r llmRequest) {
	u.t.Helper()
	u.send(r).want(u.t, http.StatusOK)
	u.wantCharge(u.billed().tokens)
}

func TestLiteLLM(t *testing.T) {
	l := startLiteLLM(t, "permits.hook")
	t.Run("ordinary", l.testOrdinaryCalls)
	t.Run("bounded", l.testBoundedRequests)
	t.Run("refused", l.testRefusedRequests)
	t.Run("failure", l.testFailures)
	t.Run("disconnect", l.testDisconnects)
	t.Run("budget", l.testBudgets)
	t.Run("permit", l.testPermits)
	t.Run("revocation", l.testRevocations)
	l.run(t, "outage", func(t *testing.T, u llmUser) {
		stream := u.startStream(llmChat.with(`"stream": true`))
		defer stream.Close()
		check(t, l.cluster.Stop(t.Context()))
		u.send(llmChat).want(t, http.StatusServiceUnavailable)
		await(t, "the expiry of its permit has ended the stream", func() bool { return u.billed().inFlight == 0 })
	})
}

func (l *gateway) testOrdinaryCalls(t *testing.T) {
	for name, r := range llmRoutes() {
		l.run(t, name, func(t *testing.T, u llmUser) {
			await(t, "LiteLLM answers from its cache", func() bool {
				before := u.billed()
				u.wantServed(r)
				return u.billed() == before
			})
		})
	}
	l.run(t, "partly cached embeddings", func(_ *testing.T, u llmUser) {
		u.wantServed(llmEmbeddings)
		u.wantServed(llmEmbeddings.with(`"input": ["PROMPT", "PROMPT again"]`))
	})
	// A call that reserved the context window would be refused, because that of this model is unknown.
	l.run(t, "earlier reasoning", func(_ *testing.T, u llmUser) {
		u.wantServed(llmChat.with(`"model": "local"`).withAnswer(`"reasoning": "a",
			"reasoning_details": [{"type": "reasoning.text", "text": "a"}],
			"reasoning_items": [{"type": "reasoning", "id": "r", "encrypted_content": "a", "summary": []}],
			"thinking_blocks": [{"type": "thinking", "thinking": "a", "signature": "a"}],
			"provider_specific_fields": {"thought_signatures": ["a"], "tool_results": null}`))
	})
	l.run(t, "free model", func(t *testing.T, u llmUser) {
		l.unmetered.Store(u.name, true)
		u.send(llmChat.with(`"model": "free", "max_tokens": 999999`)).want(t, http.StatusOK)
		u.wantCharge(0)
	})
}

func (l *gateway) testBoundedRequests(t *testing.T) {
	const pdf = `"data:application/pdf;base64,JVBERi0x"`
	const blocks = `[{"type": "web_fetch_tool_result", "tool_use_id": "srvtoolu_1",
		"content": {"type": "web_fetch_result", "content": {"type": "document", "source": {"type": "file", "file_id": "stored"}}}}]`
	const fetch = `"tool_calls": [{"id": "srvtoolu_1", "type": "function", "function": {"name": "web_fetch", "arguments": "{}"}}]`
	stream, claude := llmChat.with(`"stream": true`), llmChat.with(`"model": "claude"`)
	for name, r := range map[string]llmRequest{
		"choices":          llmChat.with(`"n": 20`),
		"two limits":       llmChat.with(`"max_tokens": 1, "max_completion_tokens": 9000`),
		"no limit":         llmResponses.with(`"max_output_tokens": null`),
		"unknown model":    llmChat.with(`"model": "local", "max_tokens": null`),
		"thinking":         llmChat.with(`"model": "claude", "max_tokens": null, "thinking": {"type": "enabled", "budget_tokens": 90000}`),
		"long schema":      llmChat.with(`"functions": [{"name": "f", "description": "` + strings.Repeat("a", 9000) + `"}]`),
		"PDF":              llmChat.withPart(`{"type": "file", "file": {"filename": "a.pdf", "file_data": ` + pdf + `}}`),
		"PDF as an image":  llmChat.with(`"model": "claude"`).withPart(`{"type": "image_url", "image_url": {"url": ` + pdf + `}}`),
		"audio":            llmChat.withPart(`{"type": "input_audio", "input_audio": {"data": "AAAA", "format": "wav"}}`),
		"stored file":      llmMessages.withPart(`{"type": "document", "source": {"type": "file", "file_id": "stored"}}`),
		"file in thinking": claude.withAnswer(`"thinking_blocks": [{"type": "document", "source": {"type": "file", "file_id": "stored"}}]`),
		"file in summary":  claude.withAnswer(`"provider_specific_fields": {"compaction_blocks": ` + blocks + `}`),
		"file in search":   claude.withAnswer(fetch + `, "provider_specific_fields": {"web_search_results": ` + blocks + `}`),
		"file in result":   claude.withAnswer(fetch + `, "provider_specific_fields": {"tool_results": ` + blocks + `}`),
		"no usage":         stream.with(`"stream_options": {"include_usage": false}`),
		"no callbacks":     stream.withHeader("X-Litellm-Disable-Callbacks", "permits.hook,budgethook"),
		"forged metadata":  stream.with(`"metadata": {"tkcoord_call": "", "cache_hit": true, "model_info": {"tkcoord_free": true}}`),
		"larger window":    llmMessages.withCommand(strings.Repeat("a", 2*contextWindow)).withHeader("Anthropic-Beta", "context-1m"),
		"cut response":     llmResponses.withCommand("CUT").with(`"stream": true`),
		"cut message":      llmMessages.withCommand("CUT").with(`"model": "gpt", "stream": true`),
		"streamed choices": stream.with(`"n": 20`),
		"Cursor's route":   llmResponses.at("/cursor/chat/completions").with(`"stream": true`),
		"mock response":    llmChat.with(`"mock_response": "free"`),
		"paid fallback":    llmChat.with(`"model": "free-and-down"`),
		"LiteLLM's limit":  llmChat.with(`"model": "throttled", "max_tokens": 60000`),
	} {
		l.run(t, name, func(_ *testing.T, u llmUser) { u.wantServed(r) })
	}
}

func (l *gateway) testRefusedRequests(t *testing.T) {
	l.run(t, "health check", func(t *testing.T, u llmUser) {
		url := l.url + "/health?model=gpt"
		send(t, loopback, url, "", "Authorization: Bearer "+u.name).want(t, http.StatusBadRequest)
		l.unmetered.Store("", true) // The prompt of a health check names no user.
		defer l.unmetered.Delete("")
		send(t, loopback, url, "", "Authorization: Bearer admin").want(t, http.StatusOK)
	})
	assistant := llmRequest{fields: `"custom_llm_provider": "openai", "model": "gpt-4o", "assistant_id": "a", "instructions": "PROMPT"`}
	for name, r := range map[string]llmRequest{
		"extra_body":      llmChat.with(`"max_tokens": 1, "extra_body": {"max_tokens": 9000}`),
		"foreign limit":   llmChat.with(`"max_output_tokens": 9000`),
		"limit as text":   llmChat.with(`"max_tokens": "9000"`),
		"no-log":          llmChat.with(`"no-log": true`),
		"headers":         llmChat.with(`"headers": {"a": "b"}`),
		"fallbacks":       llmChat.with(`"model": "down", "fallbacks": [{"model": "gpt", "n": 50}]`),
		"retries":         llmChat.withHeader("X-Litellm-Num-Retries", "50"),
		"several models":  llmChat.with(`"model": "gpt,claude"`),
		"background":      llmResponses.with(`"background": true`),
		"server tool":     llmResponses.with(`"tools": [{"type": "web_search"}]`),
		"translated tool": llmMessages.with(`"model": "gpt", "tools": [{"name": "web_search", "input_schema": {}}]`),
		"unknown window":  llmChat.with(`"model": "local"`).withPart(`{"type": "file", "file": {"file_id": "stored"}}`),
		"text completion": llmChat.at("/v1/completions").with(`"prompt": "PROMPT"`),
		"compaction":      llmResponses.at("/v1/responses/compact"),
		"pass-through":    llmMessages.at("/anthropic/v1/messages"),
		"assistant":       assistant.at("/v1/assistants"),
		"assistant's run": assistant.at("/v1/threads/t/runs"),
		"run without /v1": assistant.at("/threads/t/runs"),
		"retrieval":       llmChat.at("/v1/rag/query").with(`"retrieval_config": {"vector_store_id": "v"}`),
		"ingestion": {path: "/v1/rag/ingest", fields: `"file": {"filename": "a.txt", "content": "dGV4dA=="},
			"ingest_options": {"embedding": {"model": "embed"}, "vector_store": {"custom_llm_provider": "openai"}}`},
		"queue": llmChat.at("/queue/chat/completions").with(`"priority": 0`),
	} {
		l.run(t, name, func(t *testing.T, u llmUser) {
			u.send(r).want(t, http.StatusBadRequest)
			if u.billed().requests > 0 {
				t.Error("the request has reached the provider")
			}
			u.wantCharge(0)
		})
	}
}

func (l *gateway) testFailures(t *testing.T) {
	for name, r := range llmRoutes() {
		l.run(t, "refusal "+name, func(t *testing.T, u llmUser) {
			u.send(r.withCommand("REFUSE")).want(t, http.StatusTooManyRequests)
			u.wantCharge(0)
		})
		for name, r := range map[string]llmRequest{
			"timeout " + name:  r.withCommand("STALL").with(`"timeout": 0.3, "stream_timeout": 0.3`),
			"504 " + name:      r.withCommand("EXPIRE"),
			"broken " + name:   r.withCommand("BREAK"),
			"rejected " + name: r.withCommand("REJECT"),
			"overload " + name: r.withCommand("OVERLOAD"),
		} {
			l.run(t, name, func(_ *testing.T, u llmUser) {
				u.send(r)
				u.wantBillCovered()
			})
		}
	}
	for _, r := range []llmRequest{llmChat, llmResponses, llmMessages} {
		for _, command := range []string{"STALL", "BREAK"} {
			for _, model := range []string{"claude-or-gpt", "gemini"} {
				l.run(t, command+" "+filepath.Base(r.path)+" "+model, func(_ *testing.T, u llmUser) {
					u.send(r.withCommand(command).with(`"model": "` + model + `", "stream": true, "timeout": 0.3`))
					u.wantBillCovered()
				})
			}
		}
	}
	l.run(t, "unparsable answer", func(_ *testing.T, u llmUser) {
		u.send(llmChat.withCommand("GARBLE"))
		u.wantBillCovered()
	})
	l.run(t, "no budget for a retry", func(t *testing.T, u llmUser) {
		u.send(llmChat.withCommand("BREAK").with(`"max_tokens": 60000`)).want(t, http.StatusFailedDependency)
		u.wantBillCovered()
	})
	// LiteLLM sends a request for a stream to Gemini only when it reads the first chunk.
	for _, model := range []string{"gemini", "down", "missing"} {
		l.run(t, "refusal "+model, func(_ *testing.T, u llmUser) {
			for _, r := range []llmRequest{llmChat, llmResponses, llmMessages} {
				r = r.withCommand("REFUSE").with(`"model": "` + model + `"`)
				u.send(r)
				u.send(r.with(`"stream": true`))
				u.wantCharge(0)
			}
		})
	}
}

func (l *gateway) testDisconnects(t *testing.T) {
	// With keepalive_seconds, LiteLLM closes the stream before the hook has read its usage.
	l.run(t, "with keepalives", func(_ *testing.T, u llmUser) {
		u.leaveStream(llmChat.with(`"model": "keepalive", "stream": true`))
		u.wantBillCovered()
	})
	for name, r := range llmRoutes() {
		l.run(t, "before the answer "+name, func(t *testing.T, u llmUser) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			var call sync.WaitGroup
			call.Go(func() {
				if res, err := u.open(ctx, r.withCommand("STALL")); err == nil {
					defer res.Body.Close()
				}
			})
			await(t, "the provider has the request", func() bool { return u.billed().requests > 0 })
			cancel()
			call.Wait()
			l.provider.release(u.name)
			u.wantBillCovered()
		})
		if !r.isStream() {
			continue
		}
		// If LiteLLM notices the disconnect while it writes a chunk, the whole reservation is charged.
		t.Run("during "+name, func(t *testing.T) {
			await(t, "a client that leaves is charged the provider's usage", func() bool {
				u := l.newUser(t)
				u.leaveStream(r)
				u.wantBillCovered()
				return u.charged() == u.billed().tokens
			})
		})
	}
}

// startStream returns a stream after the first word of its answer, at which the provider pauses.
func (u llmUser) startStream(r llmRequest) io.ReadCloser {
	res, err := u.open(u.t.Context(), r.withCommand("HOLD"))
	check(u.t, err)
	for lines := bufio.NewScanner(res.Body); !strings.Contains(lines.Text(), "word"); {
		if !lines.Scan() {
			u.t.Fatal("the stream has no text")
		}
	}
	return res.Body
}

// leaveStream disconnects after the first word of the answer.
func (u llmUser) leaveStream(r llmRequest) {
	check(u.t, u.startStream(r).Close())
	u.proxy.provider.release(u.name)
}

func (l *gateway) testBudgets(t *testing.T) {
	l.run(t, "concurrent calls", func(t *testing.T, u llmUser) {
		// The denied calls have the same call ID as the others, and must not settle those.
		const calls, room = 20, 4
		results := make(chan response, calls)
		for range calls {
			go func() { results <- u.send(llmChat.withCommand("HOLD").with(`"max_tokens": 20000`)) }()
		}
		await(t, "each call is denied or at the provider", func() bool { return len(results)+u.billed().requests == calls })
		l.provider.release(u.name)
		for range calls - room {
			if res := (<-results).want(t, http.StatusTooManyRequests); res.header.Get("Retry-After") == "" {
				t.Errorf("a denial has no Retry-After: %+v", res)
			}
		}
		for range room {
			(<-results).want(t, http.StatusOK)
		}
		tokens := u.billed().tokens
		u.wantCharge(tokens)
		team, org := l.usage(t, "llm-team", "team-"+u.name), l.usage(t, "llm-org", "org-"+u.name)
		if requests := l.usage(t, "llm-requests", u.name); team.Used != tokens || org.Used != tokens || requests.Used != room {
			t.Errorf("the team has %+v, the organisation %+v, and the requests are %+v", team, org, requests)
		}
	})
	l.run(t, "rest above the context window", func(_ *testing.T, u llmUser) {
		u.wantServed(llmChat.with(`"max_tokens": 60000`))
		u.wantServed(llmChat.with(`"model": "claude", "max_tokens": null`))
	})
	l.run(t, "no limit", func(t *testing.T, u llmUser) {
		unlimited := llmChat.with(`"max_tokens": null, "cache": {"no-cache": true}`)
		u.wantServed(unlimited)
		if got := u.billed().lastOutput; got != 16_384 {
			t.Errorf("the output limit is %d, and not the model's", got)
		}
		u.wantServed(llmChat.with(`"max_tokens": 80000`))
		u.wantServed(unlimited) // It gets the rest of the budget.
		for _, r := range []llmRequest{unlimited, llmResponses, llmMessages} {
			u.send(r).want(t, http.StatusTooManyRequests)
		}
		u.wantBillCovered()
	})
}

func TestLiteLLMDefaults(t *testing.T) {
	u := startLiteLLM(t, "tkcoord.litellm.hook").newUser(t)
	u.wantServed(llmChat)
	u.wantServed(llmMessages.with(`"stream": true`))
}

// TestLiteLLMWeights runs the hook with the guide's budget in money.
func TestLiteLLMWeights(t *testing.T) {
	l := startLiteLLM(t, "money.hook")
	l.provider.price = func(model string, input, output int) int {
		cents := map[string][2]int{"gpt-4o": {250, 1000}, "claude-sonnet-4-5": {300, 1500}, "text-embedding-3-small": {2, 0}}[model]
		return (input*cents[0] + output*cents[1] + 99) / 100
	}
	routes := llmRoutes()
	for _, r := range []llmRequest{llmChat, llmResponses, llmMessages} {
		for _, model := range []string{"alias", "openai/gpt-4o", "gpt-down-or-claude", "free-and-down"} {
			name := filepath.Base(r.path) + " " + model
			routes[name] = r.with(`"model": "` + model + `"`)
			routes[name+" stream"] = routes[name].with(`"stream": true`)
		}
	}
	for name, r := range routes {
		if !strings.Contains(name, "local") {
			l.run(t, name, func(_ *testing.T, u llmUser) { u.wantServed(r) })
		}
	}
	for model, status := range map[string]int{
		"local": http.StatusBadRequest, "openai/o1-pro": http.StatusBadRequest, "gpt-down-or-local": 0,
	} {
		l.run(t, "no weights for "+model, func(t *testing.T, u llmUser) {
			res := u.send(llmChat.with(`"model": "` + model + `"`))
			if res.status == http.StatusOK || u.billed().requests > 0 {
				t.Errorf("got %+v, and the provider has %+v", res, u.billed())
			}
			if status != 0 && !strings.Contains(res.want(t, status).body, "no weights for the model") {
				t.Errorf("the refusal does not name its cause: %s", res.body)
			}
			u.wantCharge(0)
		})
	}
	l.run(t, "failed attempts", func(_ *testing.T, u llmUser) {
		u.send(llmChat.withCommand("BREAK").with(`"model": "claude-or-gpt"`))
		u.wantBillCovered()
	})
	l.run(t, "rest of the budget", func(t *testing.T, u llmUser) {
		u.wantServed(llmChat.with(`"max_tokens": null`))
		if got := u.charged(); got > userBudget || got < userBudget-1000 {
			t.Errorf("the call has cost %d, want nearly %d", got, userBudget)
		}
	})
}

// TestLiteLLMSettings runs the hook with the settings of the guide.
func TestLiteLLMSettings(t *testing.T) {
	const maxReservation, discount = 8000, cachedTokens * 3 / 4
	l := startLiteLLM(t, "budgets.hook", "ALWAYS_INCLUDE_USAGE=True")
	// With always_include_stream_usage, LiteLLM lets a client decline the usage.
	l.run(t, "no usage", func(t *testing.T, u llmUser) {
		u.send(llmChat.with(`"stream": true, "stream_options": {"include_usage": false}`)).want(t, http.StatusOK)
		u.wantCharge(u.billed().tokens - discount)
	})
	for name, r := range map[string]llmRequest{
		"chat":      llmChat.with(`"max_completion_tokens": 128000, "max_tokens": null, "n": 2`),
		"responses": llmResponses.with(`"max_output_tokens": 128000`),
		"messages":  llmMessages.with(`"max_tokens": 128000`),
	} {
		l.run(t, "largest reservation "+name, func(t *testing.T, u llmUser) {
			u.send(r).want(t, http.StatusOK)
			if got := u.billed().tokens; got > maxReservation || got < maxReservation-200 {
				t.Errorf("the provider has billed %d tokens, want nearly %d", got, maxReservation)
			}
			u.send(r.withCommand(strings.Repeat("a", maxReservation))).want(t, http.StatusBadRequest)
			u.wantCharge(u.billed().tokens - discount)
		})
	}
	// A call that reserved the context window, or the bytes of its image, would be refused.
	l.run(t, "SDKs", func(t *testing.T, u llmUser) {
		run(t, l.dir, l.interpreter, "sdks.py", l.url, u.name)
		const embeddings = 1
		u.wantCharge(u.billed().tokens - discount*(u.billed().requests-embeddings))
	})
	l.run(t, "outage", func(t *testing.T, u llmUser) {
		l.unmetered.Store(u.name, true)
		check(t, l.cluster.Stop(t.Context()))
		u.send(llmChat).want(t, http.StatusOK)
	})
}
