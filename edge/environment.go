package edge

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/tkcoord/tkcoord/internal/nodeclient"
)

// ConfigFromEnv returns [DefaultConfig] with the nodes and the credentials that the environment
// names. The tkcoord command reads the same variables:
//
//	TKCOORD_ADDR        nodes as HOST or HOST:PORT, separated by commas; by default, that of "tkcoord dev"
//	TKCOORD_TLS_CA      the file with the cluster's CA, which enables TLS
//	TKCOORD_TOKEN_FILE  a file with a bearer token
//	TKCOORD_TOKEN       a bearer token, which is used unless there is such a file or a certificate
//	TKCOORD_TLS_CERT    a file with a client certificate, instead of a token
//	TKCOORD_TLS_KEY     the file with the key of that certificate
//
// An empty variable counts as unset. ConfigFromEnv never takes a certificate from TKCOORD_TLS_DIR,
// because a service that is started from an operator's terminal must not get the operator's role.
// It returns an error if an address is malformed or the credentials are incomplete. It reads no file.
func ConfigFromEnv() (Config, error) {
	cfg := DefaultConfig()
	for text := range strings.SplitSeq(cmp.Or(os.Getenv("TKCOORD_ADDR"), nodeclient.DefaultAddress), ",") {
		address, err := nodeclient.ParseAddress(text)
		if err != nil {
			return Config{}, fmt.Errorf("TKCOORD_ADDR: %w", err)
		}
		cfg.Addresses = append(cfg.Addresses, address)
	}
	cfg.TLSFiles = TLSFiles{Cert: os.Getenv("TKCOORD_TLS_CERT"), Key: os.Getenv("TKCOORD_TLS_KEY"), CA: os.Getenv("TKCOORD_TLS_CA")}
	cfg.TokenFile = os.Getenv("TKCOORD_TOKEN_FILE")
	if cfg.TokenFile == "" && cfg.TLSFiles.Cert == "" {
		cfg.Token = strings.TrimSpace(os.Getenv("TKCOORD_TOKEN"))
	}
	if err := checkEnvCredentials(cfg.TLSFiles, cfg.hasToken()); err != nil {
		return Config{}, err
	}
	return cfg, nil
}

// checkEnvCredentials refuses an environment that asks for credentials but does not supply them to an
// edge. Such an edge would never reach its cluster, and with FailOpen would admit every request.
func checkEnvCredentials(files TLSFiles, hasToken bool) error {
	const credential = "TKCOORD_TOKEN, TKCOORD_TOKEN_FILE, or TKCOORD_TLS_CERT and TKCOORD_TLS_KEY"
	hasCredential := hasToken || files.Cert != ""
	switch {
	case os.Getenv("TKCOORD_TLS_DIR") != "" && files.CA == "":
		return errors.New("TKCOORD_TLS_DIR is only for the tkcoord command: give this program TKCOORD_TLS_CA and " + credential)
	case (files.Cert == "") != (files.Key == ""):
		return errors.New("TKCOORD_TLS_CERT and TKCOORD_TLS_KEY must be set together")
	case files.Cert != "" && files.CA == "":
		return errors.New("TKCOORD_TLS_CERT needs TKCOORD_TLS_CA")
	case files.CA != "" && !hasCredential:
		return errors.New("TKCOORD_TLS_CA needs " + credential)
	}
	return nil
}
