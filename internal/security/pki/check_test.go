package pki_test

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// lines is a log buffer that is safe for concurrent reads and writes.
type lines struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

// take returns the output since the previous call.
func (l *lines) take() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	defer l.text.Reset()
	return l.text.String()
}

const n1 = "n1.test.tkcoord"

// An unusable certificate is rejected before peers reject it, with an error that says how to fix
// it.
func TestValidateNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // for a fake clock
		dir := t.TempDir()
		good, other := issueNode(t, dir, "n1"), issueNode(t, t.TempDir(), "n1")
		client := issueClient(t, dir, "n1")
		tests := []struct {
			name  string
			files pki.Files
			node  string
			after time.Duration
			want  string
		}{
			{"good", good, n1, 0, ""},
			{"of another node", good, "n2.test.tkcoord", 0, "is for n1.test.tkcoord, localhost, " +
				"and this node needs one for n2.test.tkcoord"},
			{"of another cluster", good, "n1.prod.tkcoord", 0, "this node needs one for n1.prod.tkcoord"},
			{"of a client", client, n1, 0, "is for no DNS name, and this node needs one for " + n1},
			{"of another authority", pki.Files{Cert: good.Cert, Key: good.Key, CA: other.CA}, n1, 0,
				"was not issued by an authority in " + other.CA},
			{"with the key of another", pki.Files{Cert: good.Cert, Key: other.Key, CA: good.CA}, n1, 0,
				"with key " + other.Key + ": tls: private key does not match"},
			{"about to end", good, n1, 99 * time.Hour, ""},
			{"ended", good, n1, 101 * time.Hour, "expired at 2000-01-05T04:00:00Z: issue a new one"},
		}
		began := time.Now()
		for _, tt := range tests {
			time.Sleep(time.Until(began.Add(tt.after)))
			err := tt.files.ValidateNode(tt.node)
			if tt.want == "" && err != nil || tt.want != "" && (err == nil || !strings.Contains(err.Error(), tt.want)) {
				t.Errorf("%s: ValidateNode = %v, want %q", tt.name, err, tt.want)
			}
		}
	})
}

// A node keeps its certificate when the file is replaced with an invalid one, logs that once, and
// loads the next valid one.
func TestWrongCertificateIsNotTaken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		var log bytes.Buffer
		id, err := issueNode(t, dir, "n1").OpenNode(n1, slog.New(slog.NewTextHandler(&log, nil)))
		if err != nil {
			t.Fatal(err)
		}
		before := id.Serial()
		r := request(t, dir, "n1")
		r.Cluster = "prod"
		if _, err := ca.IssueNode(r); err != nil {
			t.Fatal(err)
		}
		for range 60 {
			time.Sleep(pki.RecheckInterval)
			if id.Serial() != before {
				t.Fatal("it took a certificate of another cluster")
			}
		}
		if text := log.String(); strings.Count(text, "\n") != 1 || !strings.Contains(text, "keeping the TLS certificates in use") ||
			!strings.Contains(text, "needs one for "+n1) {
			t.Errorf("within a minute it said:\n%s\nwant one line that says why", text)
		}
		issueNode(t, dir, "n1")
		time.Sleep(pki.RecheckInterval)
		if id.Serial() == before {
			t.Error("it did not take the right one")
		}
	})
}

// The log warns a few times a day before a certificate expires, and stops once the certificate is
// replaced.
func TestExpiryIsLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		var log lines
		id, err := issueNode(t, dir, "n1").OpenNode(n1, slog.New(slog.NewTextHandler(&log, nil)))
		if err != nil {
			t.Fatal(err)
		}
		// The certificate is valid for 124 hours, starting a day ago. Warnings cover its last 31
		// hours.
		time.Sleep(68 * time.Hour)
		follow := func() (stop func()) {
			ctx, cancel := context.WithCancel(t.Context())
			ended := make(chan error)
			go func() { ended <- id.Watch(ctx, nil) }()
			return func() { cancel(); <-ended }
		}
		stop := follow()
		said := func(d time.Duration) string {
			log.take()
			time.Sleep(d)
			synctest.Wait()
			return log.take()
		}
		if text := said(30 * time.Minute); text != "" {
			t.Errorf("early: %s", text)
		}
		if text := said(7 * time.Hour); strings.Count(text, "level=WARN") != 2 || strings.Count(text, "expires soon") != 2 {
			t.Errorf("in the last days:\n%s\nwant a warning each 6 hours", text)
		}
		stop()
		time.Sleep(24 * time.Hour)
		if ends := id.Expiries(); len(ends) != 2 || time.Until(ends[0].At) != 30*time.Minute ||
			time.Until(ends[1].At) != 900*time.Hour+30*time.Minute {
			t.Errorf("Ends = %v, want its own in half an hour and the authority's 900 hours later", ends)
		}
		defer follow()()
		if text := said(time.Hour); strings.Count(text, "level=ERROR") != 1 || !strings.Contains(text, "has expired") {
			t.Errorf("after the end:\n%s\nwant an error", text)
		}
		issueNode(t, dir, "n1")
		if text := said(time.Hour); strings.Count(text, "\n") != 1 || !strings.Contains(text, "reloaded") {
			t.Errorf("with a new one:\n%s\nwant that it was read", text)
		}
	})
}
