package cli

import (
	"encoding/base64"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"go.yaml.in/yaml/v3"
)

// A deployed is a node as a file in deploy/ configures it.
type deployed struct {
	id, host string
	args     []string // the arguments after "serve"
	env      map[string]string
}

// becomesCluster runs nodes with the settings from a deployment file, and then the command that
// bootstraps them. The nodes run as local processes, with addresses in 127.0.0.0/8 as their hosts.
// Each of the commands in healthChecks must then succeed.
func becomesCluster(t *testing.T, nodes []deployed, init []string, healthChecks ...[]string) {
	t.Helper()
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has all addresses of 127.0.0.0/8")
	}
	dir, network := t.TempDir(), fmt.Sprintf("127.%d.%d.", 1+rand.IntN(250), rand.IntN(250))
	tkcoord(t, "cert", "ca", "--dir", dir).wants(t, exitDone, "")
	tkcoord(t, "cert", "operator", "ops", "--cluster", "prod", "--dir", dir).wants(t, exitDone, "")
	writeGossipKey(t, dir)
	pairs, ids := []string{"/tls", dir}, []string{}
	for i, n := range nodes {
		at := network + fmt.Sprint(i+1)
		pairs, ids = append(pairs, n.host, at), append(ids, n.id)
		tkcoord(t, "cert", "node", n.id, "--cluster", "prod", "--host", at, "--dir", dir).wants(t, exitDone, "")
	}
	here := strings.NewReplacer(pairs...)
	settings := slices.Concat(init, slices.Concat(healthChecks...))
	for _, n := range nodes {
		settings = slices.Concat(settings, n.args, slices.Collect(maps.Values(n.env)))
	}
	testenv.RequireLocal(t, "the deployment file", here.Replace(strings.Join(settings, "\n")))
	for _, n := range nodes {
		c := &child{t: t, name: n.id, at: map[string]string{}, args: []string{"--data", t.TempDir()}}
		for _, listener := range []string{"grpc", "raft", "gossip", "http"} {
			// in the deployment, ":7700" means all addresses of the host
			c.at[listener] = here.Replace(n.host) + n.env[envName(listener)]
		}
		for name, value := range n.env {
			if name == envName("api") {
				value = n.host + value
			}
			c.env = append(c.env, name+"="+here.Replace(value))
		}
		for _, arg := range n.args {
			c.args = append(c.args, here.Replace(arg))
		}
		c.start()
		defer c.kill()
	}
	for i, arg := range init {
		init[i] = here.Replace(arg)
	}
	for _, want := range []string{"initialized cluster ", "nothing to do: cluster "} {
		r := tkcoord(t, init...)
		r.wants(t, exitDone, "")
		if !strings.HasPrefix(r.stdout, want) || !strings.Contains(r.stdout, " of "+strings.Join(ids, ", ")) {
			t.Errorf("%v says %q, want %q", init, r.stdout, want)
		}
	}
	for _, check := range healthChecks {
		args := strings.Fields(here.Replace(strings.Join(check, " ")))
		within(t, "the health check passes", func() bool { return tkcoord(t, args...).code == exitDone })
	}
}

func TestCompose(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../../../deploy/compose/compose.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Services map[string]struct {
			Command, Profiles, Ports []string
			Environment              map[string]string
			Healthcheck              struct{ Test []string }
		}
	}
	if err := yaml.Unmarshal(text, &file); err != nil {
		t.Fatal(err)
	}
	var nodes []deployed
	var healthChecks [][]string
	for _, id := range []string{"a", "b", "c"} {
		s := file.Services["tkcoord-"+id]
		if api := s.Environment[envName("api")]; api == "" || len(s.Ports) != 1 || !strings.HasSuffix(s.Ports[0], api) {
			t.Errorf("node %s has its API at %q, and publishes %q", id, api, s.Ports)
		}
		healthChecks = append(healthChecks, s.Healthcheck.Test[2:]) // after "CMD" and the program
		nodes = append(nodes, deployed{id, "tkcoord-" + id, s.Command[1:], s.Environment})
	}
	if len(file.Services["init"].Profiles) == 0 {
		t.Error("each docker compose up would found a cluster")
	}
	becomesCluster(t, nodes, file.Services["init"].Command, healthChecks...)
}

// writeGossipKey writes the key file that docs/operators/deploy.md creates.
func writeGossipKey(t *testing.T, dir string) {
	t.Helper()
	if err := os.WriteFile(dir+"/gossip.key", []byte(base64.StdEncoding.EncodeToString(make([]byte, 32))+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
}
