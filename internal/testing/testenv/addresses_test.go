package testenv

import (
	"fmt"
	"strings"
	"testing"
)

func TestFindRemoteAddresses(t *testing.T) {
	for _, tt := range []struct{ text, want string }{
		{"", ""},
		{"--grpc 127.0.0.1:7700 --raft 0.0.0.0:7701 --http :7703 --join 127.9.8.$i:7702", ""},
		{"[::1]:7700 [::]:7701 ::ffff:127.0.0.1 http://localhost:7705/v1", ""},
		{"curl http://$ip:7703/healthz ${ip}:7700 http://user:TOKEN@127.0.0.1:7705", ""},
		{"proxy_pass http://tkcoord/v1/auth; internal;", ""},
		{"express@5.3.0 2026-01-01T12:00:00Z health_flags::healthy user:10 examples/web/main.go", ""},
		{`"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router`, ""},

		{`targets: ["192.0.2.2:7703", "192.0.2.1:7703", "192.0.2.1:7700"]`, "192.0.2.1 192.0.2.2"},
		{"ssh 198.51.100.$i", "198.51.100.$i"},
		{"TKCOORD_JOIN=127.0.0.1,10.0.0.1", "10.0.0.1"},
		{"X-Forwarded-For: 203.0.113.1.", "203.0.113.1"},
		{"trust 172.16.0.0/12", "172.16.0.0"},
		{"--addr [2001:db8::1]:7700,fe80::1", "2001:db8::1 fe80::1"},
		{"--addr N1.Example.com,example.org,db.example.", "db.example example.org n1.example.com"},
		{"a.internal $pod.default.svc b.svc.cluster.local", "$pod.default.svc a.internal b.svc.cluster.local"},
		{"curl https://go.dev/dl; nc golang.org:443", "go.dev golang.org"},
		{"TKCOORD_JOIN=tkcoord-a:7702", "tkcoord-a"},
		{"localhost.example.com:80", "localhost.example.com"},
	} {
		if got := strings.Join(findRemoteAddresses(tt.text), " "); got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.text, got, tt.want)
		}
	}
}

// A fatalRecorder is a Test that records the message of Fatal instead of ending the test.
type fatalRecorder struct {
	Test
	message string
}

func (r *fatalRecorder) Fatal(args ...any) { r.message = fmt.Sprint(args...) }

func TestRequireLocal(t *testing.T) {
	RequireLocal(t, "page.md:3", "tkcoord status", "--addr=127.0.0.1")
	recorder := &fatalRecorder{Test: t}
	RequireLocal(recorder, "page.md:7", "tkcoord status", "--addr=192.0.2.1")
	if want := "page.md:7 names 192.0.2.1,"; !strings.HasPrefix(recorder.message, want) {
		t.Errorf("got the message %q, want it to begin with %q", recorder.message, want)
	}
}
