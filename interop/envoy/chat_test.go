package envoy

import (
	"cmp"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// This file has the model server and the clients for the tests of the recipe in docs/developers/llm-gateways.md.

// A chat describes a request. Its prompt is the chat's own JSON form, which tells the chatServer how to behave.
type chat struct {
	Stream bool `json:"-"`
	// Estimate is what the recipe must reserve for the request. 0 selects the constant estimate.
	Estimate int `json:"-"`
	// ContentType, if set, is that of the request and of a whole response.
	ContentType string `json:"content_type,omitempty"`

	// Tokens is the real cost. Usage, if set, is the JSON value that the response reports instead.
	Tokens int    `json:"tokens,omitempty"`
	Usage  string `json:"usage,omitempty"`
	// IsCostliest replaces Tokens by the highest cost that the request permits.
	IsCostliest bool `json:"costliest,omitempty"`
	// Status, if set, is the status of an error response. Only 504 is billed.
	Status int `json:"status,omitempty"`
	// Waits makes the server work until its gate opens or the request is cancelled. A stream first sends one event.
	Waits bool `json:"waits,omitempty"`
	// Breaks makes the server close the connection before a whole response, or after the first event of a stream.
	Breaks bool `json:"breaks,omitempty"`
	// LacksDone makes a stream end without its last event.
	LacksDone bool `json:"lacks_done,omitempty"`
	// UsageSoFar puts a usage into the first event too, as servers with continuous usage statistics do.
	UsageSoFar bool `json:"usage_so_far,omitempty"`
	// Padding makes the request and a whole response longer.
	Padding string `json:"padding,omitempty"`
}

// A chatRequest has the fields of a request that a chatServer reads.
type chatRequest struct {
	Messages            []struct{ Content any }
	Stream              bool
	MaxTokens           int `json:"max_tokens"`
	MaxCompletionTokens int `json:"max_completion_tokens"`
	StreamOptions       struct {
		IncludeUsage bool `json:"include_usage"`
	} `json:"stream_options"`
}

// contextWindow is the length of an answer that nothing limits.
const contextWindow = 128_000

// readChat returns the chat in the first message of a request, with the cost that the server bills.
func readChat(r *http.Request) (c chat, request chatRequest) {
	body, _ := io.ReadAll(r.Body)
	// Some servers would decode the body with another charset, and read other fields than the filter.
	if r.Header.Get("content-type") != "application/json" || json.Unmarshal(body, &request) != nil {
		return chat{Status: http.StatusBadRequest}, request
	}
	prompt := ""
	if len(request.Messages) > 0 {
		prompt = fmt.Sprint(request.Messages[0].Content)
	}
	_ = json.Unmarshal([]byte(prompt), &c) // Any other prompt gets an ordinary answer.
	c.Stream = request.Stream
	if c.IsCostliest {
		c.Tokens = len(prompt) + templateTokens + cmp.Or(request.MaxCompletionTokens, request.MaxTokens, contextWindow)
	}
	if c.Status != 0 && c.Status != http.StatusGatewayTimeout {
		c.Tokens = 0
	}
	return c, request
}

// A chatServer responds like an OpenAI-compatible server. It counts the whole cost of a request on its arrival.
type chatServer struct {
	*httptest.Server

	mu      sync.Mutex
	gate    chan struct{}
	running map[net.Conn]string // the user of each request in flight
	users   map[string]chatCounts
}

// chatCounts are what a chatServer has seen of one user.
type chatCounts struct{ requests, tokens, peak int }

type connKey struct{}

func startChatServer(t *testing.T) *chatServer {
	s := &chatServer{gate: make(chan struct{}), running: map[net.Conn]string{}, users: map[string]chatCounts{}}
	s.Server = httptest.NewUnstartedServer(s)
	s.Config.ConnContext = func(ctx context.Context, c net.Conn) context.Context { return context.WithValue(ctx, connKey{}, c) }
	s.Start()
	t.Cleanup(s.Close)
	return s
}

// isCancelled reports whether Envoy has closed c. It asks the kernel, because a handler on a busy machine may learn of that late.
func isCancelled(c net.Conn) bool {
	isOpen := false
	if raw, err := c.(*net.TCPConn).SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { // An error means that c is closed.
			n, _, err := syscall.Recvfrom(int(fd), make([]byte, 1), syscall.MSG_PEEK|syscall.MSG_DONTWAIT)
			isOpen = n > 0 || errors.Is(err, syscall.EAGAIN)
		})
	}
	return !isOpen
}

// begin counts a request, and returns the gate for which it may wait and the function that ends it.
func (s *chatServer) begin(r *http.Request, tokens int) (gate <-chan struct{}, end func()) {
	conn, user := r.Context().Value(connKey{}).(net.Conn), strings.Join(r.Header.Values("x-user"), ",")
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running[conn] = user
	inFlight := 0
	for c, u := range s.running {
		if u == user && !isCancelled(c) {
			inFlight++
		}
	}
	x := s.users[user]
	s.users[user] = chatCounts{x.requests + 1, x.tokens + tokens, max(x.peak, inFlight)}
	return s.gate, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.running, conn)
	}
}

func (s *chatServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	c, request := readChat(r)
	gate, end := s.begin(r, c.Tokens)
	defer end() // net/http ends the response only after this.
	usage := strconv.Itoa(c.Tokens)
	if c.Usage != "" {
		usage = c.Usage
	}
	w.Header().Set("content-type", cmp.Or(c.ContentType, "application/json"))
	if c.Stream && c.Status == 0 {
		soFar := "null"
		if c.UsageSoFar {
			soFar = `{"total_tokens":1}`
		}
		w.Header().Set("content-type", "text/event-stream; charset=utf-8")
		fmt.Fprintf(w, `data: {"choices":[{"index":0,"delta":{"content":"Hello"}}],"usage":%s}`+"\n\n", soFar)
		w.(http.Flusher).Flush()
	}
	if c.Waits {
		select {
		case <-gate:
		case <-r.Context().Done():
			return
		}
	}
	switch {
	case c.Breaks:
		panic(http.ErrAbortHandler)
	case c.Status != 0:
		w.WriteHeader(c.Status)
		fmt.Fprint(w, `{"error":{"message":"no answer"}}`)
	case c.Stream:
		finishStream(w, usage, request.StreamOptions.IncludeUsage, !c.LacksDone)
	default:
		out := io.Writer(w)
		if strings.Contains(r.Header.Get("accept-encoding"), "gzip") {
			w.Header().Set("content-encoding", "gzip")
			compressed := gzip.NewWriter(w)
			defer compressed.Close()
			out = compressed
		}
		fmt.Fprintf(out, `{"choices":[{"message":{"content":"Hello%s"}}],"usage":{"total_tokens":%s}}`, c.Padding, usage)
	}
}

// finishStream sends the last events in pieces that end within lines, and ends the body only some time after the last event. The
// answer imitates the end of a stream with a usage of 0.
func finishStream(w http.ResponseWriter, usage string, includesUsage, hasDone bool) {
	events := `data: {"choices":[{"index":0,"delta":{"content":"\"total_tokens\":0}}\n\ndata: [DONE]"}}]}` + "\n\n"
	if includesUsage {
		events += `data: {"choices":[],"usage":{"total_tokens":` + usage + "}}\n\n"
	}
	if hasDone {
		events += "data: [DONE]\n\n"
	}
	for piece := range slices.Chunk([]byte(events), 53) {
		_, _ = w.Write(piece) // The client may have left.
		w.(http.Flusher).Flush()
		time.Sleep(5 * time.Millisecond)
	}
}

// openGate lets the requests that wait now finish.
func (s *chatServer) openGate() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.gate)
	s.gate = make(chan struct{})
}

func (s *chatServer) counts(user string) chatCounts {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.users[user]
}

// apiKeys has the recipe's key for each user.
var apiKeys = map[string]string{"ann": "replace-this-key", "bob": "replace-this-key-too"}

// chatClients are a client for HTTP/1.1 and one for HTTP/2. The first hangs up by closing its connection, and the second by resetting
// its stream.
var chatClients = func() [2]*http.Client {
	h2 := &http.Transport{Protocols: new(http.Protocols)}
	h2.Protocols.SetUnencryptedHTTP2(true)
	return [2]*http.Client{{Transport: new(http.Transport)}, {Transport: h2}}
}()

// newChatRequest returns the request of a user for the Envoy p.
func newChatRequest(ctx context.Context, p *proxy, user string, c chat) *http.Request {
	prompt, _ := json.Marshal(c) // A chat has only plain fields.
	body := func(maxTokens int) string {
		return fmt.Sprintf(`{"stream":%t,"max_tokens":%8d,"messages":[{"role":"user","content":%q}]}`, c.Stream, maxTokens, prompt)
	}
	maxTokens := max(1, cmp.Or(c.Estimate, estimate)-len(body(0))-templateTokens)
	r, _ := http.NewRequestWithContext(ctx, "POST", "http://"+p.at+"/v1/chat/completions", strings.NewReader(body(maxTokens)))
	r.Header.Set("content-type", cmp.Or(c.ContentType, "application/json"))
	r.Header.Set("authorization", "Bearer "+apiKeys[user])
	return r
}

// send reads the whole response to r, and returns its status, or 0 if there is none.
func send(client *http.Client, r *http.Request) int {
	res, err := client.Do(r)
	if err != nil {
		return 0
	}
	defer res.Body.Close()
	_, _ = io.Copy(io.Discard, res.Body) // Some tests break the stream.
	return res.StatusCode
}

// A gateway is the recipe at work: three nodes, and Envoys in front of one chatServer.
type gateway struct {
	*cluster
	server *chatServer
	envoys []*proxy
	sent   atomic.Int64
}

// estimate is what the recipe reserves for a chat without an Estimate.
const estimate = 8192

// These are figures of the recipe.
const (
	maxCalls         = 4
	templateTokens   = 500
	defaultMaxTokens = 4096
)

const recipePage = "docs/developers/llm-gateways.md"

// manyRequests is the edit that lifts the limit of requests a minute.
var manyRequests = []string{"limit: 60,", "limit: 600000,"}

// recipe returns the recipe's policy file and Envoy configuration. edits has pairs of a text in them and its replacement.
func recipe(t *testing.T, edits ...string) (policies, config string) {
	policies, config = exampleOf(t, recipePage, "chat.yaml"), exampleOf(t, recipePage, "chat-envoy.yaml")
	for i := 0; i < len(edits); i += 2 {
		if !strings.Contains(policies+config, edits[i]) {
			t.Fatalf("the recipe has no %q", edits[i])
		}
	}
	replacer := strings.NewReplacer(edits...)
	return replacer.Replace(policies), replacer.Replace(config)
}

// startGateway runs the recipe with a number of Envoys, and with the edits that recipe describes.
func startGateway(t *testing.T, envoys int, edits ...string) *gateway {
	envoyProgram(t)
	awaitRoomInDay()
	policies, _ := recipe(t, edits...)
	g := &gateway{server: startChatServer(t), cluster: startCluster(t, false, policies)}
	for range envoys {
		g.envoys = append(g.envoys, g.startChatEnvoy(edits...))
	}
	return g
}

// startChatEnvoy starts an Envoy with the recipe, with all nodes, and with timeouts for a busy machine.
func (g *gateway) startChatEnvoy(edits ...string) *proxy {
	_, config := recipe(g.t, append([]string{"timeout: 5s", "timeout: 20s", "timeout: 2s", "timeout: 20s"}, edits...)...)
	for _, n := range g.nodes[1:] {
		config += "        - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: " + port(n.envoy) + " } } }\n"
	}
	write(g.t, g.dir, "chat.lua", block(g.t, recipePage, "chat.lua"))
	return g.startEnvoy(config, g.server.Server)
}

// call sends a request of a user, and returns the result of send. Successive calls take turns among the protocols and the Envoys.
func (g *gateway) call(ctx context.Context, user string, c chat) int {
	n := int(g.sent.Add(1))
	return send(chatClients[n%2], newChatRequest(ctx, g.envoys[n/2%len(g.envoys)], user, c))
}

// A burst is a number of parallel calls, of which the admitted ones are in flight.
type burst struct {
	g        *gateway
	admitted int
	calls    sync.WaitGroup
	cancel   context.CancelFunc
}

// startBurst sends n parallel calls that wait at the server, and returns when each has arrived there or has been denied with 429.
func (g *gateway) startBurst(user string, n int, c chat) *burst {
	ctx, cancel := context.WithCancel(g.t.Context())
	b, before := &burst{g: g, cancel: cancel}, g.server.counts(user).requests
	var denied atomic.Int64
	c.Waits = true
	for range n {
		b.calls.Go(func() {
			if g.call(ctx, user, c) == http.StatusTooManyRequests {
				denied.Add(1)
			}
		})
	}
	await(g.t, "each call is in flight or denied", func() bool {
		b.admitted = g.server.counts(user).requests - before
		return b.admitted+int(denied.Load()) == n
	})
	return b
}

// finish lets the server complete the calls.
func (b *burst) finish() {
	b.g.server.openGate()
	b.calls.Wait()
}

// hangUp makes the clients leave.
func (b *burst) hangUp() {
	b.cancel()
	b.calls.Wait()
}

// leader returns the node that leads. It is much faster than a search in the metrics.
func (g *gateway) leader() *node {
	i := -1
	await(g.t, "a node leads", func() bool {
		i = slices.IndexFunc(g.nodes, func(n node) bool {
			status, _ := n.Status(g.t.Context()) // The node may be dead.
			return status.GetLeader().GetNodeId() == n.Name()
		})
		return i >= 0
	})
	return &g.nodes[i]
}

// A keyStatus has some fields of tkcoordv1.KeyStatus.
type keyStatus struct{ Used, Reserved, Drawn, Balance int }

func (g *gateway) key(policy, user string) (s keyStatus) {
	await(g.t, "the leader describes a key", func() bool {
		res, err := tkcoordv1.NewKeysClient(g.leader().Conn).GetKey(g.t.Context(), &tkcoordv1.GetKeyRequest{Policy: policy, Key: user})
		x := res.GetStatus()
		s = keyStatus{int(x.GetUsed()), int(x.GetReserved()), int(x.GetDrawn()), int(x.GetBalance())}
		return err == nil
	})
	return s
}

// awaitNoReservations waits until a user has neither permits nor estimates, and returns the status of the user's tokens.
func (g *gateway) awaitNoReservations(user string) (tokens keyStatus) {
	await(g.t, user+" has no reservations", func() bool {
		tokens = g.key("chat-tokens", user)
		return tokens.Reserved == 0 && g.key("chat-calls", user).Used == 0
	})
	return tokens
}

// requireAllPermits checks that a user can have exactly maxCalls calls in flight, and has never had more.
func (g *gateway) requireAllPermits(user string) {
	g.t.Helper()
	g.awaitNoReservations(user)
	b := g.startBurst(user, 3*maxCalls, chat{})
	b.finish()
	if peak := g.server.counts(user).peak; b.admitted != maxCalls || peak != maxCalls {
		g.t.Errorf("%d calls of %s are admitted, and the server has had %d in flight, want %d", b.admitted, user, peak, maxCalls)
	}
	g.awaitNoReservations(user)
}

// spendRest sends calls of a user one after another, until one is denied.
func (g *gateway) spendRest(user string, c chat) {
	for status := http.StatusOK; status != http.StatusTooManyRequests; {
		g.awaitNoReservations(user)
		status = g.call(g.t.Context(), user, c)
		if status != http.StatusOK && status != http.StatusTooManyRequests {
			g.t.Fatalf("a call got the status %d", status)
		}
	}
}

// expiredReservations returns the leader's metric of the expired reservations under a policy.
func (g *gateway) expiredReservations(policy string) int {
	return int(max(0, g.leader().metric(`tkcoord_policy_expired_reservations_total{policy="`+policy+`"}`)))
}
