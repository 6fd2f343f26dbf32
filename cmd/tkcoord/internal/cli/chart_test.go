package cli

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"go.yaml.in/yaml/v3"
)

// shopCallers is a callers file that lists shopToken.
const (
	shopToken   = "0123456789abcdef0123456789abcdef"
	shopCallers = "- {name: shop, role: client, token: " + shopToken + "}\n"
)

// A resource has the fields that the test needs from any resource of the chart.
type resource struct {
	Kind     string
	Metadata struct{ Name string }
	Data     map[string]string
	Spec     struct {
		Template    struct{ Spec podSpec }
		JobTemplate struct {
			Spec struct{ Template struct{ Spec podSpec } }
		} `yaml:"jobTemplate"`
		certificateSpec `yaml:",inline"`
	}
}

type certificateSpec struct {
	SecretName   string   `yaml:"secretName"`
	CommonName   string   `yaml:"commonName"`
	DNSNames     []string `yaml:"dnsNames"`
	URIs, Usages []string
}

type podSpec struct {
	Containers []struct {
		Args         []string
		Env          []struct{ Name, Value string }
		VolumeMounts []struct {
			Name      string
			MountPath string `yaml:"mountPath"`
		} `yaml:"volumeMounts"`
	}
	Volumes []volumeSpec
}

type volumeSpec struct {
	Name      string
	Projected struct{ Sources []struct{ Secret projection } }
	ConfigMap projection `yaml:"configMap"`
	Claim     struct {
		Name string `yaml:"claimName"`
	} `yaml:"persistentVolumeClaim"`
}

// A projection selects the files of a secret or a ConfigMap. Without items, it selects all.
type projection struct {
	Name  string
	Items []struct{ Key, Path string }
}

// A renderedChart runs the pods of the chart as local processes, with directories as their volumes
// and addresses in 127.0.0.0/8 as their DNS names.
type renderedChart struct {
	t     *testing.T
	dir   string                       // has the authority, and a directory for each claim
	hosts []string                     // pairs of a DNS name and its address
	files map[string]map[string]string // the contents of each secret and ConfigMap
	pods  []podSpec
}

// readChart reads Helm's output for the chart, which a test in deploy/chart keeps current.
func readChart(t *testing.T) *renderedChart {
	t.Helper()
	c := &renderedChart{t: t, dir: t.TempDir(), files: map[string]map[string]string{}}
	network := fmt.Sprintf("127.%d.%d.", 1+rand.IntN(250), rand.IntN(250))
	for i := range 3 {
		c.hosts = append(c.hosts, fmt.Sprintf("tkcoord-%d.tkcoord-nodes.default.svc", i), network+fmt.Sprint(i+1))
	}
	tkcoord(t, "cert", "ca", "--dir", c.dir).wants(t, exitDone, "")
	writeGossipKey(t, c.dir)
	c.files["tkcoord-tls"] = map[string]string{"gossip.key": c.read(filepath.Join(c.dir, "gossip.key"))}
	c.files["tkcoord-callers"] = map[string]string{"callers.yaml": shopCallers}
	for part := range strings.SplitSeq(c.read("../../../../deploy/chart/testdata/rendered.yaml"), "---\n") {
		var r resource
		c.must(yaml.Unmarshal([]byte(part), &r))
		switch r.Kind {
		case "Certificate":
			c.files[r.Spec.SecretName] = c.issue(r.Spec.certificateSpec)
		case "ConfigMap":
			if r.Metadata.Name == "tkcoord-maintenance" {
				c.addMaintenanceJobs(r.Data)
			}
			for name, text := range r.Data { // The quota's window must not end during the test.
				r.Data[name] = strings.ReplaceAll(text, "period: 365d", "period: 365d, anchor: "+anHourAgo())
			}
			c.files[r.Metadata.Name] = r.Data
		case "StatefulSet", "Job":
			c.pods = append(c.pods, r.Spec.Template.Spec)
		case "CronJob":
			c.pods = append(c.pods, r.Spec.JobTemplate.Spec.Template.Spec)
		}
	}
	return c
}

// addMaintenanceJobs fills in the chart's templates for jobs, as the runbooks do.
func (c *renderedChart) addMaintenanceJobs(templates map[string]string) {
	c.t.Helper()
	for command, args := range map[string]string{"operator": "recover", "snapshot": "restore, /backups"} {
		filler := strings.NewReplacer("@NODE@", "tkcoord-0", `"@ARGS@"`, command+", "+args+", --choose=service, --yes")
		var job resource
		c.must(yaml.Unmarshal([]byte(filler.Replace(templates[command])), &job))
		c.pods = append(c.pods, job.Spec.Template.Spec)
	}
}

func (c *renderedChart) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *renderedChart) read(path string) string {
	c.t.Helper()
	text, err := os.ReadFile(path)
	c.must(err)
	return string(text)
}

// issue returns the secret that cert-manager would create for a Certificate.
func (c *renderedChart) issue(spec certificateSpec) map[string]string {
	c.t.Helper()
	cert := &x509.Certificate{Subject: pkix.Name{CommonName: spec.CommonName}, DNSNames: spec.DNSNames, NotAfter: time.Now().Add(validity)}
	for i := 0; i < len(c.hosts); i += 2 {
		if slices.Contains(spec.DNSNames, c.hosts[i]) {
			cert.IPAddresses = append(cert.IPAddresses, net.ParseIP(c.hosts[i+1]))
		}
	}
	for _, text := range spec.URIs {
		uri, err := url.Parse(text)
		c.must(err)
		cert.URIs = append(cert.URIs, uri)
	}
	usages := map[string]x509.ExtKeyUsage{"server auth": x509.ExtKeyUsageServerAuth, "client auth": x509.ExtKeyUsageClientAuth}
	for name, usage := range usages {
		if slices.Contains(spec.Usages, name) {
			cert.ExtKeyUsage = append(cert.ExtKeyUsage, usage)
		}
	}
	authority, err := tls.LoadX509KeyPair(filepath.Join(c.dir, "ca.pem"), filepath.Join(c.dir, "ca-key.pem"))
	c.must(err)
	key, err := ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader)
	c.must(err)
	cert.NotBefore = authority.Leaf.NotBefore
	certDER, err := x509.CreateCertificate(cryptorand.Reader, cert, authority.Leaf, key.Public(), authority.PrivateKey)
	c.must(err)
	keyDER, err := x509.MarshalECPrivateKey(key)
	c.must(err)
	return map[string]string{
		"tls.crt": string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certDER})),
		"tls.key": string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: keyDER})),
		"ca.crt":  c.read(filepath.Join(c.dir, "ca.pem")),
	}
}

// mount returns a directory with the contents of a volume.
func (c *renderedChart) mount(v volumeSpec) string {
	c.t.Helper()
	if v.Claim.Name != "" {
		dir := filepath.Join(c.dir, v.Claim.Name)
		c.must(os.MkdirAll(dir, 0o700))
		return dir
	}
	dir, sources := c.t.TempDir(), []projection{v.ConfigMap}
	for _, s := range v.Projected.Sources {
		sources = append(sources, s.Secret)
	}
	for _, s := range sources {
		for key, text := range c.files[s.Name] {
			if i := slices.IndexFunc(s.Items, func(item struct{ Key, Path string }) bool { return item.Key == key }); i >= 0 {
				key = s.Items[i].Path
			} else if s.Items != nil {
				continue
			}
			c.must(os.WriteFile(filepath.Join(dir, key), []byte(text), 0o440))
		}
	}
	return dir
}

// prepare returns the arguments and the environment of the pod whose arguments begin with command.
func (c *renderedChart) prepare(command, podName string) (args, env []string) {
	c.t.Helper()
	i := slices.IndexFunc(c.pods, func(p podSpec) bool { return strings.HasPrefix(strings.Join(p.Containers[0].Args, " "), command) })
	if i < 0 {
		c.t.Fatalf("no pod runs %s", command)
	}
	container, pairs := c.pods[i].Containers[0], slices.Clone(c.hosts)
	for _, m := range container.VolumeMounts {
		var volume volumeSpec
		if j := slices.IndexFunc(c.pods[i].Volumes, func(v volumeSpec) bool { return v.Name == m.Name }); j >= 0 {
			volume = c.pods[i].Volumes[j]
		} else {
			volume.Claim.Name = m.Name + "-" + podName // from volumeClaimTemplates
		}
		pairs = append(pairs, m.MountPath, c.mount(volume))
	}
	local := func(s string) string {
		return strings.NewReplacer(pairs...).Replace(strings.ReplaceAll(s, "$(TKCOORD_NODE_ID)", podName))
	}
	for _, arg := range container.Args {
		args = append(args, local(arg))
	}
	env = []string{local("TKCOORD_DATA=/var/lib/tkcoord")} // from the image
	for _, v := range container.Env {
		env = append(env, local(v.Name+"="+v.Value))
	}
	testenv.RequireLocal(c.t, "the pod of deploy/chart that runs "+command, slices.Concat(args, env)...)
	return args, env
}

func (c *renderedChart) startNodes() (nodes []*child) {
	c.t.Helper()
	for i := range 3 {
		n := &child{t: c.t, name: fmt.Sprint("tkcoord-", i), at: map[string]string{}}
		args, env := c.prepare("serve", n.name)
		n.args = args[1:]
		for _, v := range env {
			name, value, _ := strings.Cut(v, "=")
			if strings.HasPrefix(value, ":") { // all addresses of the pod
				value = "$(POD_IP)" + value
			}
			if strings.Contains(value, "$(POD_IP)") {
				value = strings.ReplaceAll(value, "$(POD_IP)", c.hosts[2*i+1])
				n.at[strings.ToLower(strings.TrimPrefix(name, "TKCOORD_"))] = value
			}
			n.env = append(n.env, name+"="+value)
		}
		n.start()
		c.t.Cleanup(n.kill)
		nodes = append(nodes, n)
	}
	return nodes
}

// expect runs a command, and checks its exit code and a part of its output.
func (c *renderedChart) expect(code int, want string, args, env []string) {
	c.t.Helper()
	cmd := exec.CommandContext(c.t.Context(), os.Args[0], args...)
	cmd.Env = append(append(os.Environ(), asProgram+"=1"), env...)
	if out, err := cmd.CombinedOutput(); cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), want) {
		c.t.Fatalf("%v: got %v and\n%swant exit code %d and %q", args, err, out, code, want)
	}
}

func (c *renderedChart) runJob(command string, code int, want string) {
	c.t.Helper()
	args, env := c.prepare(command, "")
	c.expect(code, want, args, env)
}

// loseVolumes stops all nodes, and deletes the data of those with the given numbers.
func (c *renderedChart) loseVolumes(nodes []*child, lost ...int) {
	for _, n := range nodes {
		n.kill()
	}
	for _, i := range lost {
		c.must(os.RemoveAll(filepath.Join(c.dir, "data-"+nodes[i].name)))
	}
}

// The pods of the chart bootstrap a cluster, apply policies, accept a token and save a backup. The runbooks
// recover from the loss of two volumes and of all volumes, and the bootstrap job does not interfere.
func TestChart(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has all addresses of 127.0.0.0/8")
	}
	c := readChart(t)
	nodes := c.startNodes()
	kubectlExec := func(code int, want string, args ...string) {
		t.Helper()
		for _, n := range nodes {
			within(t, n.name+" is ready", n.ready)
		}
		c.expect(code, want, append(args, "--timeout=1m"), nodes[1].env)
	}
	args, env := c.prepare("init", "")
	until := slices.Index(args, "--until=2020-01-01")
	args[until] = "--until=" + time.Now().Add(time.Hour).Format(time.RFC3339)
	c.expect(exitDone, " of tkcoord-0, tkcoord-1, tkcoord-2", args, env)
	c.runJob("init", exitDone, "already initialized")
	c.runJob("policy apply", exitDone, "applied: ")
	c.runJob("policy apply", exitDone, "nothing to change")
	kubectlExec(exitDone, "", "check", "monthly", "ann", "--cost=3")
	c.expect(exitNo, " limit ", []string{"check", "monthly", "ann", "--timeout=1m"},
		[]string{"TKCOORD_ADDR=" + c.hosts[1], "TKCOORD_TLS_CA=" + filepath.Join(c.dir, "ca.pem"), "TKCOORD_TOKEN=" + shopToken})
	c.runJob("snapshot save", exitDone, "saved ")

	c.loseVolumes(nodes, 0, 1, 2)
	nodes = c.startNodes()
	c.runJob("init", exitFailed, "the nodes are empty")
	c.loseVolumes(nodes)
	c.runJob("snapshot restore", exitDone, "Start node tkcoord-0")
	nodes = c.startNodes()
	kubectlExec(exitNo, " limit ", "check", "monthly", "ann")

	c.loseVolumes(nodes, 1, 2)
	args, env = c.prepare("operator recover", "")
	c.expect(exitDone, "", append(args, "--replaces-generation", generationOf(t, filepath.Join(c.dir, "data-tkcoord-0"))), env)
	nodes = c.startNodes()
	kubectlExec(exitNo, " limit ", "check", "monthly", "ann")
	kubectlExec(exitDone, "", "check", "monthly", "bob")
}

// writeGossipKey writes the key file that docs/operators/production-cluster.md creates.
func writeGossipKey(t *testing.T, dir string) {
	t.Helper()
	if err := os.WriteFile(dir+"/gossip.key", []byte(base64.StdEncoding.EncodeToString(make([]byte, 32))+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
}
