package cli

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// An edge whose certificate is replaced uses the new one from its next connection
// on, without a restart.
func TestEdgeFollowsCertificates(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts a process")
	}
	c := startChildren(t, []string{"a"}, onePerHour)
	dir := t.TempDir()
	files := pki.Files{Cert: filepath.Join(dir, "edge.pem"), Key: filepath.Join(dir, "edge-key.pem"), CA: c.tls.CA}
	install := func(from pki.Files) {
		t.Helper()
		for to, from := range map[string]string{files.Cert: from.Cert, files.Key: from.Key} {
			data, err := os.ReadFile(from)
			if err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(to, data, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	install(foreignCertificate(t))
	log := &output{}
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.TLSFiles, cfg.Logger = c.addresses(), edge.TLSFiles(files), slog.New(slog.NewTextHandler(log, nil))
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	if d, _ := e.Limiter("p").Check(t.Context(), "k", 1); d.Allowed {
		t.Fatal("a stranger's certificate was accepted")
	}
	install(c.tls)
	within(t, "the edge comes in with its new certificate", func() bool {
		d, _ := e.Limiter("p").Check(t.Context(), "k", 1)
		return d.Allowed
	})
	if !strings.Contains(log.String(), "TLS certificates reloaded") {
		t.Errorf("the edge did not say that it read them:\n%s", log)
	}
	cfg.TLSFiles.Cert = filepath.Join(dir, "none.pem")
	if _, err := edge.Open(t.Context(), cfg); err == nil {
		t.Error("an edge opened without its certificate")
	}
}
