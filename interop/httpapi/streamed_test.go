package httpapi

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestStreamedExamples runs the handlers of docs/developers/llm-gateways.md. Like TestClientFailures, it needs the Python package
// with its tools, and the built TypeScript package.
func TestStreamedExamples(t *testing.T) {
	needLong(t)
	typescript, err := filepath.Abs("../../clients/typescript")
	check(t, err)
	l := startProvider(t)
	l.env = append(l.env, "TKCOORD_TIMEOUT=30s")
	t.Run("FastAPI", func(t *testing.T) {
		write(t, l.dir, "chat.py", guideExample(t, "chat.py"))
		l.testStreamedExample(t, "python3", "-m", "uvicorn", "chat:app")
	})
	t.Run("Request handler", func(t *testing.T) {
		write(t, l.dir, "chat.ts", guideExample(t, "chat.ts"))
		write(t, l.dir, "server.mjs", read(t, "interop/httpapi/testdata/fetch-server.mjs"))
		check(t, os.Mkdir(filepath.Join(l.dir, "node_modules"), 0o755))
		check(t, os.Symlink(typescript, filepath.Join(l.dir, "node_modules/tkcoord")))
		run(t, l.dir, typescript+"/node_modules/.bin/tsc", "--strict", "--skipLibCheck", "--module", "nodenext", "--lib", "es2023",
			"--typeRoots", typescript+"/node_modules/@types", "--types", "node", "chat.ts")
		l.testStreamedExample(t, "node", "server.mjs")
	})
}

func (l *gateway) testStreamedExample(t *testing.T, argv ...string) {
	l.serve(t, nil, argv...)
	newUser := func(t *testing.T) (llmUser, llmRequest) {
		u := l.newUser(t).allowOneCall()
		return u, llmRequest{path: "/chat", fields: `"prompt": "PROMPT"`}.withHeader("X-User", u.name)
	}
	t.Run("one after the other", func(t *testing.T) {
		u, r := newUser(t)
		r = r.withCommand("SEPARATE")
		for range 3 {
			if body := u.send(r).want(t, http.StatusOK).body; !strings.Contains(body, "word") || !strings.HasSuffix(body, "[DONE]\n\n") {
				t.Errorf("the answer is incomplete: %q", body)
			}
		}
		u.wantCharge(u.billed().tokens)
		if got := l.usage(t, "llm-requests", u.name).Used; got != 3 {
			t.Errorf("%d requests are counted, want 3", got)
		}
	})
	t.Run("disconnect", func(t *testing.T) {
		u, r := newUser(t)
		check(t, u.startStream(r).Close())
		for range 10 {
			u.send(r).want(t, http.StatusTooManyRequests)
		}
		l.provider.release(u.name)
		u.wantCharge(u.billed().tokens)
	})
	t.Run("revocation", func(t *testing.T) {
		u, r := newUser(t)
		stream := u.startStream(r)
		defer stream.Close()
		u.revokePermit()
		u.wantStopped()
	})
	for _, command := range []string{"REFUSE", "CRASH"} {
		t.Run(command, func(t *testing.T) {
			u, r := newUser(t)
			u.send(r.withCommand(command))
			u.wantCharge(0)
		})
	}
	for _, command := range []string{"BREAK", "EXPIRE"} {
		t.Run(command, func(t *testing.T) {
			u, r := newUser(t)
			if res := u.send(r.withCommand(command)); res.status == http.StatusOK {
				t.Errorf("the answer seems complete: %q", res.body)
			}
			u.wantBillCovered()
		})
	}
	t.Run("failed connection", func(t *testing.T) {
		l.serve(t, []string{"OPENAI_API_BASE=http://" + freeAddress(t)}, argv...)
		u, r := newUser(t)
		u.send(r)
		u.wantCharge(0)
		if got := l.usage(t, "llm-requests", u.name).Used; got != 1 {
			t.Errorf("%d requests are counted, want 1", got)
		}
	})
}
