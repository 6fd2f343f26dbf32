package cli

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// revokeFlags are the flags of tkcoord cert revoke.
type revokeFlags struct {
	list                         string
	names, serials, fingerprints []string
	yes                          bool
}

func newCertRevokeCommand(a *cli, f *certFlags) *cobra.Command {
	r := &revokeFlags{}
	cmd := &cobra.Command{
		Use:   "revoke [FILE]...",
		Short: "Add certificates to the deny list",
		Long: `Add certificates to the deny list: the ones in the given files, or those with a
serial number, a SHA-256 fingerprint or a name. A name also revokes all future
certificates with that name. To undo a revocation, delete its line. The command
asks for confirmation unless --yes is given.

The list is the file ` + pki.DenyListFile + ` in --dir. Copy it to every node, into the
directory of the node's --tls-ca file. Within two seconds the node refuses the
certificates, also on open connections. tkcoord cert connected shows the serial
numbers that are in use, and which nodes have read the list.`,
		Example: `  tkcoord cert revoke certs/client-ann.pem --dir certs
  tkcoord cert revoke --serial 3f:a2:09:c4 --dir certs
  tkcoord cert revoke --name n3.prod.tkcoord --dir certs`,
		RunE: func(cmd *cobra.Command, files []string) error {
			if err := f.resolve(a, cmd); err != nil {
				return err
			}
			return a.revoke(cmd.Context(), r, f.dir, files)
		},
	}
	flags := cmd.Flags()
	flags.StringArrayVar(&r.serials, "serial", nil, "serial `number` in hexadecimal; may be repeated")
	flags.StringArrayVar(&r.fingerprints, "fingerprint", nil, "SHA-256 `fingerprint` of a certificate or an authority; may be repeated")
	flags.StringArrayVar(&r.names, "name", nil, "common `name`, DNS name, URI or email address; may be repeated")
	flags.StringVar(&r.list, "deny-list", "", "`file` to add to, if it is not "+pki.DenyListFile+" in --dir")
	registerYes(cmd, &r.yes)
	return cmd
}

// A revocation describes one deny list entry in the JSON output of tkcoord cert revoke.
type revocation struct {
	Entry string `json:"entry"`
	Added bool   `json:"added"` // false if the list had the entry already
	// Matches are the certificate files, among the arguments and in --dir, that the entry revokes.
	Matches []string `json:"matches"`
}

func (a *cli) revoke(ctx context.Context, r *revokeFlags, dir string, files []string) error {
	entries, err := r.entries(files)
	if err != nil {
		return err
	}
	path := r.list
	if path == "" {
		if _, err := os.Stat(filepath.Join(dir, "ca.pem")); err != nil {
			return hint(fmt.Errorf("no node would read a deny list in %s: %w", dir, err), "give --dir, or name the list with --deny-list")
		}
		path = filepath.Join(dir, pki.DenyListFile)
	}
	text, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	listed, err := pki.ParseDenyList(text)
	if err != nil {
		return hint(fmt.Errorf("deny list %s: %w", path, err), "nothing was added: correct the file first")
	}
	var lines string
	if len(text) > 0 && text[len(text)-1] != '\n' {
		lines = "\n"
	}
	local := localCertificates(dir, files)
	var report []revocation
	for _, e := range entries {
		x := revocation{Entry: e.String(), Added: !slices.Contains(listed, e), Matches: []string{}}
		comment := time.Now().UTC().Format(time.DateOnly)
		for _, c := range local {
			if slices.Contains(pki.Matches([]*x509.Certificate{c.cert}), e) {
				x.Matches = append(x.Matches, c.path)
				comment += " " + oneLine(filepath.Base(c.path))
			}
		}
		if x.Added {
			listed, lines = append(listed, e), lines+fmt.Sprintf("%s  # %s\n", e, comment)
		}
		report = append(report, x)
	}
	if err := a.confirm(ctx, r.yes || strings.TrimSpace(lines) == "", "%sAdd this to %s?", lines, path); err != nil {
		return err
	}
	if err := appendFile(path, lines); err != nil {
		return err
	}
	return a.showRevocations(path, dir, report)
}

// entries returns the entries that the flags and the certificate files stand for.
func (r *revokeFlags) entries(files []string) (entries []pki.DenyEntry, err error) {
	for _, flag := range []struct {
		kind   string
		values []string
	}{{pki.BySerial, r.serials}, {pki.ByFingerprint, r.fingerprints}, {pki.ByName, r.names}} {
		for _, value := range flag.values {
			e, err := pki.ParseDenyEntry(flag.kind, value)
			if err != nil {
				return nil, usagef("--%w", err)
			}
			entries = append(entries, e)
		}
	}
	for _, path := range files {
		c, err := readCertificate(path)
		if errors.Is(err, fs.ErrNotExist) {
			return nil, hint(err, "to revoke by name, use --name")
		}
		if err != nil {
			return nil, err
		}
		if c.IsCA {
			return nil, hint(fmt.Errorf("%s is an authority", path), "to revoke all that it has issued, use --fingerprint %s",
				pki.Fingerprint(c))
		}
		entries = append(entries, pki.DenyEntry{Kind: pki.ByFingerprint, Value: pki.Fingerprint(c)})
	}
	if len(entries) == 0 {
		return nil, usagef("want a certificate FILE, --serial, --fingerprint or --name")
	}
	return entries, nil
}

func (a *cli) showRevocations(path, dir string, report []revocation) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			DenyList string       `json:"deny_list"`
			Entries  []revocation `json:"entries"`
		}{path, report})
	}
	var b strings.Builder
	for _, x := range report {
		verb, matches := "added", "no certificate in "+dir
		if !x.Added {
			verb = "already listed:"
		}
		if len(x.Matches) > 0 {
			matches = strings.Join(x.Matches, ", ")
		}
		fmt.Fprintf(&b, "%s %s\n    it matches %s\n", verb, x.Entry, oneLine(matches))
	}
	return a.print("%sCopy %s to every node that does not read this file.\n", b.String(), path)
}

type certificateFile struct {
	path string
	cert *x509.Certificate
}

// localCertificates reads the certificates in files and in dir. It skips what it cannot read.
func localCertificates(dir string, files []string) (all []certificateFile) {
	var paths []string
	for _, path := range files {
		paths = append(paths, filepath.Clean(path))
	}
	inDir, _ := os.ReadDir(dir) // the result is only informational
	for _, e := range inDir {
		if strings.HasSuffix(e.Name(), ".pem") && !strings.HasSuffix(e.Name(), "-key.pem") {
			paths = append(paths, filepath.Join(dir, e.Name()))
		}
	}
	slices.Sort(paths)
	for _, path := range slices.Compact(paths) {
		if c, err := readCertificate(path); err == nil {
			all = append(all, certificateFile{path, c})
		}
	}
	return all
}

// readCertificate returns the first certificate in a PEM file.
func readCertificate(path string) (*x509.Certificate, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "CERTIFICATE" {
			continue
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		return c, nil
	}
	return nil, fmt.Errorf("%s contains no PEM certificate", path)
}

// appendFile appends text to a file in one write, and creates the file if it does not exist.
func appendFile(path, text string) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o644)
	if err != nil {
		return err
	}
	_, err = f.WriteString(text)
	return errors.Join(err, f.Sync(), f.Close())
}
