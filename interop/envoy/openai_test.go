package envoy

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

const openAIVersion = "3.80.0"

// A standaloneGateway is the recipe as the guide starts it: one node with tokens, and one Envoy.
type standaloneGateway struct {
	t                *testing.T
	dir, grpc, envoy string
	server           *chatServer
}

func startStandaloneGateway(t *testing.T, edits ...string) *standaloneGateway {
	program := envoyProgram(t)
	awaitRoomInDay()
	g := &standaloneGateway{t: t, dir: t.TempDir(), grpc: address(t), envoy: address(t), server: startChatServer(t)}
	policies, config := recipe(t, append([]string{"timeout: 5s", "timeout: 20s", "timeout: 2s", "timeout: 20s"}, edits...)...)
	listener, admin := address(t), address(t)
	write(t, g.dir, "chat.yaml", policies)
	write(t, g.dir, "chat.lua", block(t, recipePage, "chat.lua"))
	ports := strings.NewReplacer("10000", port(g.envoy), "8080", port(g.server.Listener.Addr().String()), "7704", port(listener))
	write(t, g.dir, "envoy.yaml", ports.Replace(config)+adminConfig(admin))

	api := address(t)
	start(t, g.dir, nil, tkcoord(t), "serve", "--standalone", "--data", "data", "--policies", "chat.yaml", "--envoy", listener,
		"--grpc", g.grpc, "--api", api, "--http", address(t))
	await(t, "the node has started", func() bool {
		res, _ := get(api + "/openapi.json")
		return res.StatusCode != 0
	})
	command := strings.Replace(strings.TrimSpace(block(t, recipePage, "chat-envoy.sh")), " envoy ", " exec "+program+" ", 1)
	start(t, g.dir, nil, "bash", "-c", command+" --concurrency 2 --disable-hot-restart -l warning")
	(&proxy{admin: admin}).awaitNodes(t, 1)
	return g
}

// runScenario runs a scenario of testdata/openai_user.py as a user, and returns how many calls have succeeded.
func (g *standaloneGateway) runScenario(user, scenario string) int {
	packages := installed(g.t, "openai-"+openAIVersion, func(dir string) []string {
		return []string{"python3", "-m", "pip", "install", "--quiet", "--target", dir, "openai==" + openAIVersion}
	})
	dir, err := os.Getwd()
	check(g.t, err)
	out := run(g.t, g.dir, "env", "PYTHONPATH="+packages, "OPENAI_BASE_URL=http://"+g.envoy+"/v1", "OPENAI_API_KEY="+apiKeys[user],
		"python3", filepath.Join(dir, "testdata/openai_user.py"), scenario)
	succeeded, err := strconv.Atoi(strings.TrimSpace(out))
	check(g.t, err)
	return succeeded
}

// awaitCharged waits until a user has no reservations, and returns the tokens that are charged.
func (g *standaloneGateway) awaitCharged(user string) int {
	var status keyStatus
	await(g.t, user+" has no reservations", func() bool {
		out := run(g.t, g.dir, tkcoord(g.t), "key", "get", "chat-tokens", user, "-o", "json", "--addr", g.grpc,
			"--token-file", "data/operator.token")
		status = keyStatus{}
		check(g.t, json.Unmarshal([]byte(out), &status))
		return status.Reserved == 0
	})
	return status.Used
}

// With the defaults of the openai package, a user is charged what the server's own books say.
func TestOpenAIPackage(t *testing.T) {
	g := startStandaloneGateway(t, "limit: 1000000,", "limit: 30000,")
	for _, tt := range []struct {
		scenario                    string
		succeeded, requests, tokens int
	}{
		{"streams", 7, 7, 231}, {"streams with usage", 7, 7, 231}, {"tools", 1, 2, 66}, {"responses", 0, 0, 0},
		{"failure", 0, 3, 0}, // The package retries twice.
	} {
		before := g.server.counts("ann")
		succeeded := g.runScenario("ann", tt.scenario)
		charged, books := g.awaitCharged("ann"), g.server.counts("ann")
		if succeeded != tt.succeeded || books.requests-before.requests != tt.requests || books.tokens-before.tokens != tt.tokens {
			t.Errorf("%d calls have succeeded, and the books went from %+v to %+v, want %+v", succeeded, before, books, tt)
		}
		if charged != books.tokens {
			t.Fatalf("%s: %d tokens are charged, but the server has counted %d", tt.scenario, charged, books.tokens)
		}
	}

	before := g.awaitCharged("ann")
	g.runScenario("ann", "hang-up")
	if cost := g.awaitCharged("ann") - before; cost < 100+templateTokens || cost > 300+templateTokens {
		t.Errorf("a hang-up with a max_tokens of 100 costs %d tokens", cost)
	}

	// These calls set no limit, and would fill the context window.
	g.runScenario("bob", "crowd")
	g.awaitCharged("bob")
	g.runScenario("bob", "crowd")
	if charged, books := g.awaitCharged("bob"), g.server.counts("bob"); books.requests != 6 || charged != books.tokens || charged > 30000 {
		t.Errorf("%d of 30000 tokens are charged, and the books have %+v, want the 6 calls that fit", charged, books)
	}
}
