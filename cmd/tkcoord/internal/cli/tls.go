package cli

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// tlsFlags locate a client's certificates. If all fields are empty, the client uses plaintext.
type tlsFlags struct {
	dir           string // a directory with the files under their default names
	ca, cert, key string // take precedence over dir
}

// enabled reports whether the client uses TLS.
func (t tlsFlags) enabled() bool { return t != tlsFlags{} }

// validate reports missing flags. A client certificate needs all three files.
func (t tlsFlags) validate() error {
	if !t.enabled() || t.dir != "" {
		return nil
	}
	var missing []string
	for _, f := range []struct{ path, flag string }{{t.ca, "--tls-ca"}, {t.cert, "--tls-cert"}, {t.key, "--tls-key"}} {
		if f.path == "" {
			missing = append(missing, f.flag)
		}
	}
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("TLS needs --tls-ca, --tls-cert and --tls-key, or --tls-dir: %s missing", strings.Join(missing, " and "))
}

// caFile returns the path of the CA's certificates, or "" if the client uses plaintext.
func (t tlsFlags) caFile() string {
	if t.ca == "" && t.dir != "" {
		return filepath.Join(t.dir, "ca.pem")
	}
	return t.ca
}

// files returns the paths of the three files. Those that no flag names are taken from t.dir.
func (t tlsFlags) files() (pki.Files, error) {
	f := pki.Files{CA: t.caFile(), Cert: t.cert, Key: t.key}
	if t.dir == "" {
		return f, nil
	}
	if f.Cert == "" {
		var err error
		f.Cert, err = clientCert(t.dir)
		if err != nil {
			return f, err
		}
	}
	if f.Key == "" {
		f.Key = strings.TrimSuffix(f.Cert, ".pem") + "-key.pem"
	}
	return f, nil
}

// clientCert returns the path of the client certificate in dir. That is client.pem if it exists,
// and otherwise the only file named client-NAME.pem, as tkcoord cert writes them.
func clientCert(dir string) (string, error) {
	usual := filepath.Join(dir, "client.pem")
	if _, err := os.Stat(usual); err == nil {
		return usual, nil
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return "", fmt.Errorf("--tls-dir: %w", err)
	}
	var found []string
	for _, e := range entries {
		if n := e.Name(); strings.HasPrefix(n, "client-") && strings.HasSuffix(n, ".pem") && !strings.HasSuffix(n, "-key.pem") {
			found = append(found, n)
		}
	}
	switch len(found) {
	case 1:
		return filepath.Join(dir, found[0]), nil
	case 0:
		return "", fmt.Errorf("--tls-dir: %s has no client.pem", dir)
	default:
		return "", fmt.Errorf("--tls-dir: %s has several client certificates (%s): choose with --tls-cert", dir, strings.Join(found, ", "))
	}
}

// credentials reads the files and returns the transport credentials. It fails if the client's
// certificate has expired.
func (t tlsFlags) credentials() (credentials.TransportCredentials, error) {
	if !t.enabled() {
		return insecure.NewCredentials(), nil
	}
	if t.isServerOnly() {
		return pki.ServerOnlyCredentials(t.ca)
	}
	files, err := t.files()
	if err != nil {
		return nil, err
	}
	open, err := files.Open(slog.New(slog.DiscardHandler))
	if err != nil {
		return nil, err
	}
	if own := open.Expiries()[0]; time.Now().After(own.At) {
		return nil, hint(fmt.Errorf("certificate %s expired at %s", files.Cert, own.At.UTC().Format(time.RFC3339)),
			"nodes refuse it: issue a new one")
	}
	return open.Credentials(), nil
}
