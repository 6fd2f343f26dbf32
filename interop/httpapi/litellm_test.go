package httpapi

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

// litellmConfig has only mock models. LiteLLM reports mockUsage tokens for a response that is not a stream.
const (
	litellmConfig = `model_list:
- {model_name: quick, litellm_params: {model: openai/gpt-4o, api_key: none, mock_response: one two three}}
- {model_name: slow, litellm_params: {model: openai/gpt-4o, api_key: none, mock_response: one two three, mock_delay: 5}}
- {model_name: long, litellm_params: {model: openai/gpt-4o, api_key: none, mock_response: %s}}
- {model_name: broken, litellm_params: {model: openai/gpt-4o, api_key: none, mock_response: litellm.InternalServerError}}
router_settings: {num_retries: 0, disable_cooldowns: true}
general_settings: {master_key: sk-only-for-this-test-0123456789, custom_auth: auth.authenticate}
litellm_settings: {callbacks: [tkcoord_hook.hook, pace.hook], telemetry: false}
`
	mockUsage = 30
	// litellmAuth takes the place of LiteLLM's database. The API key is the name of the user.
	litellmAuth = `from litellm.proxy._types import UserAPIKeyAuth

async def authenticate(request, api_key):
    return UserAPIKeyAuth(api_key=api_key, user_id=api_key, team_id="team-" + api_key, org_id="org-" + api_key)
`
	// litellmPace makes streams take time. A mock stream otherwise ends before LiteLLM can notice a disconnect.
	litellmPace = `import asyncio
from litellm.integrations.custom_logger import CustomLogger

class Pace(CustomLogger):
    async def async_post_call_streaming_iterator_hook(self, user_api_key_dict, response, request_data):
        async for chunk in response:
            yield chunk
            await asyncio.sleep(0.05)

hook = Pace()
`
	// userBudget is the budget of the policy llm-user.
	userBudget = 100_000
)

// A litellm is a LiteLLM proxy with the example's hook.
type litellm struct {
	cluster *cluster
	url     string
}

// chat sends a chat completion. fields are further fields of its JSON body.
func (l litellm) chat(ctx context.Context, user, model string, maxTokens int, fields string) (*http.Response, error) {
	body := fmt.Sprintf(`{"model": %q, "max_tokens": %d, "messages": [{"role": "user", "content": "count"}]%s}`, model, maxTokens, fields)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, l.url+"/v1/chat/completions", strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+user)
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("X-Litellm-Call-Id", "chosen-by-the-client")
	return (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
}

// complete is like chat, but reads the whole response. The status is 0 after an error.
func (l litellm) complete(ctx context.Context, user, model string, maxTokens int, fields string) response {
	res, err := l.chat(ctx, user, model, maxTokens, fields)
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

// used returns the units that a key has used or reserved.
func (l litellm) used(t *testing.T, policy, key string) int {
	t.Helper()
	var d struct{ Limit, Remaining int }
	body := fmt.Sprintf(`{"policy": %q, "key": %q}`, policy, key)
	res := send(t, loopback, "http://"+l.cluster.api[0]+"/v1/peek", body, "Authorization: Bearer "+clientToken).want(t, http.StatusOK)
	check(t, json.Unmarshal([]byte(res.body), &d))
	return d.Limit - d.Remaining
}

// awaitUsage waits until a user has used from least to most tokens, which the team and the organisation must
// have used too.
func (l litellm) awaitUsage(t *testing.T, user string, least, most int) {
	t.Helper()
	n := 0
	defer func() { t.Logf("%s has used %d tokens", user, n) }()
	await(t, fmt.Sprintf("%s has used %d to %d tokens", user, least, most), func() bool {
		n = l.used(t, "llm-user", user)
		return least <= n && n <= most && l.used(t, "llm-team", "team-"+user) == n && l.used(t, "llm-org", "org-"+user) == n
	})
}

func TestLiteLLM(t *testing.T) {
	needLong(t)
	interpreter := python(t, "litellm", "examples/litellm/requirements.txt")
	c, dir, address := startCluster(t, false), t.TempDir(), freeAddress(t)
	const longAnswer = 500 // tokens
	write(t, dir, "tkcoord_hook.py", readExample(t, "litellm/tkcoord_hook.py"))
	write(t, dir, "pace.py", litellmPace)
	write(t, dir, "auth.py", litellmAuth)
	write(t, dir, "config.yaml", fmt.Sprintf(litellmConfig, strings.Repeat("word ", longAnswer)))
	_, port, _ := net.SplitHostPort(address)
	serve(t, dir, address, append(c.exampleEnv(t), "LITELLM_LOCAL_MODEL_COST_MAP=True", "TKCOORD_TTL_MS=20000"),
		interpreter, filepath.Join(filepath.Dir(interpreter), "litellm"), "--config", "config.yaml", "--host", loopback, "--port", port)
	l := litellm{c, "http://" + address}

	t.Run("call", func(t *testing.T) {
		l.complete(t.Context(), "ann", "quick", 1000, "").want(t, http.StatusOK)
		l.awaitUsage(t, "ann", mockUsage, mockUsage)
	})
	t.Run("stream", func(t *testing.T) {
		res := l.complete(t.Context(), "bob", "quick", 1000, `, "stream": true`).want(t, http.StatusOK)
		if !strings.Contains(res.body, "[DONE]") {
			t.Errorf("the stream is incomplete: %s", res.body)
		}
		l.awaitUsage(t, "bob", 4, 50)
	})
	t.Run("failure", func(t *testing.T) {
		for _, fields := range []string{"", `, "stream": true`} {
			l.complete(t.Context(), "cy", "broken", 1000, fields).want(t, http.StatusInternalServerError)
			l.awaitUsage(t, "cy", 0, 0)
		}
		if n := l.used(t, "llm-requests", "cy"); n != 2 {
			t.Errorf("%d requests were counted, want 2", n)
		}
	})
	t.Run("disconnect from a stream", func(t *testing.T) {
		res, err := l.chat(t.Context(), "dee", "long", 2*longAnswer, `, "stream": true`)
		check(t, err)
		_, err = bufio.NewReader(res.Body).ReadString('\n')
		check(t, err)
		check(t, res.Body.Close())
		l.awaitUsage(t, "dee", 1, longAnswer-1)
	})
	t.Run("disconnect before the response", func(t *testing.T) {
		for user, fields := range map[string]string{"eve": "", "fay": `, "stream": true`} {
			ctx, cancel := context.WithCancel(t.Context())
			var call sync.WaitGroup
			call.Go(func() { l.complete(ctx, user, "slow", 1000, fields) })
			l.awaitUsage(t, user, 1000, 1100)
			cancel()
			call.Wait()
			// The reservation ends with a settlement if LiteLLM runs a callback, and otherwise with its TTL.
			all := fmt.Sprintf(`{"policy": "llm-user", "key": %q, "cost": %d}`, user, userBudget)
			await(t, "the reservation has ended", func() bool {
				res := send(t, loopback, "http://"+c.api[0]+"/v1/reservations", all, "Authorization: Bearer "+clientToken)
				return !strings.Contains(res.want(t, http.StatusOK).body, "RESERVED")
			})
			l.awaitUsage(t, user, 1, 1100)
		}
	})
	t.Run("concurrent calls", func(t *testing.T) {
		// The budget has room for four estimates. The denied calls have the same call ID as the others, and their
		// failure hooks must not settle those.
		var allowed atomic.Int64
		var calls sync.WaitGroup
		for range 40 {
			calls.Go(func() {
				switch res := l.complete(t.Context(), "gus", "slow", userBudget/5, ""); {
				case res.status == http.StatusOK:
					allowed.Add(1)
				case res.status != http.StatusTooManyRequests || res.header.Get("Retry-After") == "" ||
					!strings.Contains(res.body, "RESERVED"):
					t.Errorf("got %+v", res)
				}
			})
		}
		calls.Wait()
		if allowed.Load() != 4 {
			t.Errorf("%d calls were allowed, want 4", allowed.Load())
		}
		l.awaitUsage(t, "gus", 4*mockUsage, 4*mockUsage)
	})
}
