// Package catest issues certificates for tests. All of them belong to the cluster "test" and are
// valid for one hour.
package catest

import (
	"errors"
	"os"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// Node issues a certificate for a node from the authority in dir. It creates the authority if dir
// has none.
func Node(t testing.TB, dir, name string, hosts ...string) pki.Files {
	t.Helper()
	if err := ca.Create(dir, time.Hour); err != nil && !errors.Is(err, os.ErrExist) {
		t.Fatal(err)
	}
	files, err := ca.IssueNode(ca.Request{Dir: dir, Cluster: "test", Name: name, Hosts: hosts, Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// Client issues a certificate for a client without a role from the authority in dir.
func Client(t testing.TB, dir, name string) pki.Files {
	t.Helper()
	files, err := ca.IssueClient(ca.Request{Dir: dir, Cluster: "test", Name: name, Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	return files
}
