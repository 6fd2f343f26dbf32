package cli

import (
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A reader executes one page of the documentation, in a clone of this repository with Go and
// tkcoord on the PATH. Only the page's addresses are replaced (see the field replacer), so that
// parallel tests do not collide. A fake ssh reaches the page's machines, and a fake systemctl stops
// and starts their nodes, with the settings in /etc/tkcoord/tkcoord.env or of the last `tkcoord serve`.
type reader struct {
	t *testing.T
	// dir is the working directory. dir/IP is the home directory on the machine with that IP.
	dir      string
	replacer *strings.Replacer
	pairs    []string // the arguments of replacer
	base     int      // first port of `tkcoord dev`
	running  []program
	output   string // the output of the last block
	// isIsolated is true if the test has a network namespace of its own, in which the example addresses may be used.
	isIsolated bool
	dataDirs   string // a pattern that matches the data directories of all machines
	logCommand string // prints the node's log on a machine
}

func newReader(t *testing.T) *reader {
	for _, tool := range []string{"bash", "curl"} {
		if _, err := exec.LookPath(tool); err != nil {
			testenv.SkipMissing(t, tool, err)
		}
	}
	avoidMidnight()
	r := &reader{t: t, dir: t.TempDir()}
	r.base, r.dataDirs, r.logCommand = freePorts(t), filepath.Join(r.dir, "127.*", "tkcoord-data"), "cat log"
	r.replace(loopbackNetworks()...)
	r.replace(
		"/var/lib/tkcoord", "tkcoord-data", "/etc/tkcoord", "tkcoord-etc",
		"timeout: 0.25s", "timeout: 20s", // Envoy's, because the machine may be busy
	)
	r.replacePorts()
	repo, err := filepath.Abs("../../../..")
	if err != nil {
		t.Fatal(err)
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	golang, err := exec.LookPath("go")
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"tkcoord": fmt.Sprintf("case \"$* \" in *--base-port*) ;; 'dev '*) shift; set -- dev --base-port %d \"$@\" ;; esac\n", r.base) +
			fmt.Sprintf(standaloneDefaults, r.base, r.base+3, r.base+5) +
			fmt.Sprintf(edgeDefaults, r.base+16, r.base+17, r.base+19) +
			"[ \"$1\" != serve ] || { printf \"'%s' \" \"$@\" >served; echo $$ >pid; }\n" +
			fmt.Sprintf("%s=1 exec %q \"$@\"\n", asProgram, self),
		"ssh": "cd \"" + r.dir + "/$1\"\nshift\nunset TKCOORD_ADDR TKCOORD_TLS_DIR\nexec sh -c \"$*\"\n",
		"systemctl": `case "$1 $2" in
"start tkcoord" | "enable --now") ! grep -qs "^State:.[^Z]" "/proc/$(cat pid 2>/dev/null)/status" || exit 0
	[ ! -f tkcoord-etc/tkcoord.env ] || { set -a; . tkcoord-etc/tkcoord.env; echo serve >served; }
	eval "setsid tkcoord $(cat served) >>log 2>&1 &" ;;
"stop tkcoord" | "disable --now") pid=$(cat pid); kill $pid
	while grep -qs "^State:.[^Z]" /proc/$pid/status; do sleep 0.05; done ;;
"restart tkcoord") systemctl stop tkcoord && systemctl start tkcoord ;;
*) exit 1 ;;
esac
`,
		// tkcoord is already built, and the programs in examples/ are built with this test's
		// addresses.
		"go": fmt.Sprintf(`case "$1 $2" in
"run ./cmd/tkcoord") shift 2; exec tkcoord "$@" ;;
"install ./cmd/tkcoord") exit ;;
"run ./examples/"*) %[2]q -C %[3]q build -ldflags=-s -buildvcs=false -o %[1]q/bin/example %[1]q/"$2"/*.go
	shift 2; exec %[1]q/bin/example "$@" ;;
esac
exec %[2]q -C %[3]q "$@"
`, r.dir, golang, repo),
		"scp": fmt.Sprintf(`for to; do :; done
home=%q/${to%%%%:*}
mkdir -p "$home/tkcoord-etc"
while [ $# -gt 1 ]; do cp "$1" "$home/${to#*:}" || exit; shift; done
`, r.dir),
		"chgrp": "", "chown": "", // The machines have no group or user tkcoord.
	} {
		r.write("bin/"+name, "#!/bin/sh\n"+text, 0o755)
	}
	r.replace("https://api.stripe.com", "http://127.0.0.1:1") // No page sends an event that makes the example call its provider.
	examples, err := filepath.Glob("../../../../examples/*/*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range append(examples, "../../../../examples/nginx/nginx.conf") {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		name := strings.TrimPrefix(filepath.ToSlash(path), "../../../../")
		r.write(name, localize(t, r.replacer, name, string(text)), 0o644)
	}
	r.write("environment", "", 0o644)
	r.write(".curlrc", "noproxy = \"*\"\n", 0o644) // curl would use the user's proxy even for loopback addresses.
	t.Cleanup(r.stop)
	return r
}

// standaloneDefaults is the part of the reader's tkcoord that replaces the default ports of a standalone node.
const standaloneDefaults = `case "$* " in *' --standalone '*)
	export TKCOORD_GRPC=127.0.0.1:%d TKCOORD_HTTP=127.0.0.1:%d TKCOORD_API=127.0.0.1:%d ;;
esac
`

// edgeDefaults is the part of the reader's tkcoord that replaces the default ports of an edge.
const edgeDefaults = `[ "$1" != edge ] || export TKCOORD_HTTP=127.0.0.1:%d TKCOORD_ENVOY=127.0.0.1:%d TKCOORD_API=127.0.0.1:%d
`

// avoidMidnight waits for the next day in UTC if a page could still be running then. The pages use up
// daily and monthly quotas to show a denial, and their nodes run on the machine's clock. A page must
// not use up a fixed window that is shorter than a day, because that window could end at any time.
func avoidMidnight() {
	const day, clusterClockLag = 24 * time.Hour, 2 * time.Second
	const margin = time.Minute + clusterClockLag // A billing period that begins in the first minute of a month continues that month.
	longestPage := 2 * time.Minute
	if *long {
		longestPage = 5 * time.Minute
	}
	now := time.Now()
	if nextDay := now.Add(-margin).Truncate(day).Add(day + margin); nextDay.Sub(now) < longestPage+margin {
		time.Sleep(nextDay.Sub(now))
	}
}

// loopbackNetworks returns pairs of an example network of the pages and the part of 127.0.0.0/8 that
// takes its place. The pages have their machines in the first network, and end users in the second.
func loopbackNetworks() []string {
	return []string{"192.0.2.", fmt.Sprintf("127.%d.%d.", 1+rand.IntN(250), rand.IntN(250)), "203.0.113.", "127.0.113."}
}

// unresolvedNames matches what only looks like a host name: identities in certificates, and a module of Django.
var unresolvedNames = regexp.MustCompile(`--host (\$pod|tkcoord-all)\.[\w.,-]+|spiffe://[\w./-]+|from django\.test`)

// localize returns a text of the documents after the replacements. It ends the test if the result
// still names an address beyond this machine.
func localize(t *testing.T, replacer *strings.Replacer, source, text string) string {
	t.Helper()
	text = replacer.Replace(text)
	testenv.RequireLocal(t, source, unresolvedNames.ReplaceAllString(text, ""))
	return text
}

// localize is like the function localize, but lets an isolated reader keep the example addresses.
func (r *reader) localize(b *block, text string) string {
	r.t.Helper()
	if r.isIsolated {
		return r.replacer.Replace(text)
	}
	return localize(r.t, r.replacer, b.String(), text)
}

// replace adds pairs of a text in the page and the text that takes its place.
func (r *reader) replace(pairs ...string) {
	r.pairs = append(r.pairs, pairs...)
	r.replacer = strings.NewReplacer(r.pairs...)
}

// replacePorts maps the ports that the pages use on 127.0.0.1 to the reader's own: those of
// `tkcoord dev` and `tkcoord edge`, of an application (8000), of its proxy or server (8080) and of
// Envoy's admin interface (9901). A node uses only the first six of its ten ports.
func (r *reader) replacePorts() {
	offsets := map[int]int{7603: 16, 7604: 17, 7605: 19, 8000: 8, 8080: 9, 9901: 18}
	for offset := range portsPerReader {
		if offset%10 < 6 {
			offsets[7700+offset] = offset
		}
	}
	for port, offset := range offsets {
		for _, context := range []string{"127.0.0.1:", "127.0.0.1, port_value: ", "--port ", "http.server ", "listen(", "{ port: "} {
			r.replace(fmt.Sprint(context, port), fmt.Sprint(context, r.base+offset))
		}
	}
}

var replacedGeneration = regexp.MustCompile(`--replaces-generation (\d+)`)

// execute saves a block, runs it, or compares it with the output of the previous block.
func (r *reader) execute(b *block) error {
	for _, name := range b.needs {
		r.provide(name)
	}
	for _, tool := range []string{"jq", "python3"} {
		if _, err := exec.LookPath(tool); err != nil && strings.Contains(b.text, tool+" ") {
			testenv.SkipMissing(r.t, tool, err)
		}
	}
	if b.tab == "TypeScript" {
		if err := r.linkNodeModules(b); err != nil {
			return err
		}
	}
	if b.stops != "" {
		if err := r.stopProgram(b); err != nil {
			return err
		}
	}
	if b.generation != "" {
		named := replacedGeneration.FindAllStringSubmatch(r.output, -1)
		if named == nil {
			return fmt.Errorf("%s: the previous block has named no generation:\n%s", b, r.output)
		}
		r.replace(b.generation, named[len(named)-1][1])
	}
	if b.saved != "" {
		r.write(b.saved, r.localize(b, b.text), 0o644)
	}
	switch {
	case b.lang == "sh":
		return r.run(b)
	case b.isSnippet():
		return r.runSnippet(b)
	case b.output:
		return r.compare(b)
	}
	return nil
}

// emptyNodes makes the nodes that the block names as lost run with empty data directories. They
// must be a majority.
func (r *reader) emptyNodes(b *block) error {
	if len(b.lost) == 0 {
		return nil
	}
	onEach := func(command string) error {
		return r.shell(b, fmt.Sprintf("for ip in %s; do ssh $ip '%s'; done\n", strings.Join(b.lost, " "), command), r.dir)
	}
	if err := onEach("systemctl stop tkcoord; rm -r /var/lib/tkcoord"); err != nil {
		return err
	}
	within(r.t, "the cluster has no leader", func() bool { return r.shell(b, "tkcoord status\n", r.dir) != nil })
	if err := onEach("systemctl start tkcoord"); err != nil {
		return err
	}
	for _, machine := range b.lost {
		within(r.t, machine+" answers again", func() bool {
			return r.shell(b, "curl --silent --fail http://"+machine+":7703/healthz\n", r.dir) == nil
		})
	}
	return nil
}

// haltNodes appends an entry that cannot be applied to the logs of the page's nodes, and waits
// until one of them has halted at it.
func (r *reader) haltNodes(b *block) error {
	onEach := func(command string) error {
		return r.shell(b, "for i in 1 2 3; do ssh 192.0.2.$i '"+command+"'; done\n", r.dir)
	}
	if err := onEach("systemctl stop tkcoord"); err != nil {
		return err
	}
	dirs, _ := filepath.Glob(r.dataDirs) // the pattern is valid
	index := fmt.Sprint(appendHaltingEntry(r.t, dirs))
	r.replace(b.halted, index)
	// The test may have created files that the node's user cannot write. A node may halt before its start has ended.
	if err := onEach("chown -R --reference /var/lib/tkcoord /var/lib/tkcoord; systemctl start tkcoord || true"); err != nil {
		return err
	}
	within(r.t, "a node halts at entry "+index, func() bool {
		return onEach(r.logCommand) == nil && strings.Contains(r.output, "--stop-before "+index)
	})
	return nil
}

const portsPerReader = 60

// freePorts returns the first of portsPerReader unused ports. They lie below the range of ephemeral ports.
func freePorts(t *testing.T) int {
	t.Helper()
	base, err := ports.ReserveRange(portsPerReader)
	if err != nil {
		t.Fatal(err)
	}
	return base
}

func (r *reader) write(name, text string, mode os.FileMode) {
	r.t.Helper()
	path := filepath.Join(r.dir, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		r.t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), mode); err != nil {
		r.t.Fatal(err)
	}
}

// exitCode matches a comment with which a page says that a command exits with a nonzero code.
var exitCode = regexp.MustCompile(`(?m)^(.*\S)\s+#.* exit code (\d+).*$`)

// run executes a shell block as it is written, and reports the first command that fails.
func (r *reader) run(b *block) error {
	if err := r.emptyNodes(b); err != nil {
		return err
	}
	if b.after != "" {
		if err := r.shell(&block{page: b.page, line: b.line}, b.after+"\n", r.dir); err != nil {
			return err
		}
	}
	if b.halted != "" {
		if err := r.haltNodes(b); err != nil {
			return err
		}
		return r.shell(b, b.text, r.dir)
	}
	dir := r.dir
	if b.on != "" {
		dir = filepath.Join(r.dir, r.replacer.Replace(b.on))
	}
	return r.shell(b, b.text, dir)
}

// blockTimeout ends a block that hangs, such as a loop that waits in vain. A block may compile a program.
const blockTimeout = 5 * time.Minute

func (r *reader) shell(b *block, text, dir string) error {
	text = r.localize(b, text)
	text = exitCode.ReplaceAllString(text, "code=0; { $1; } || code=$$?; [ $$code = $2 ]")
	keep := "\nexport -p >'" + r.dir + "/environment'\n"
	stays := b.says != "" || b.answers != ""
	if stays {
		keep, text = "", "trap : TERM\n"+text // The shell outlives a SIGTERM, and exits with the program's code.
	}
	cmd, out := exec.Command("bash", "-euc", ". '"+r.dir+"/environment'\n"+text+keep), &output{}
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, out, out
	cmd.Env = append(os.Environ(), "PATH="+r.dir+"/bin:"+os.Getenv("PATH"), "HOME="+r.dir,
		fmt.Sprintf("TKCOORD_URLS=http://127.0.0.1:%d", r.base+5),
		fmt.Sprintf("TKCOORD_ADDR=127.0.0.1:%d", r.base), goEnv("GOCACHE"), goEnv("GOPATH"), goEnv("GOMODCACHE"))
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := cmd.Start(); err != nil {
		return err
	}
	if !stays {
		// If the kill fails, the block has just ended.
		timeout := time.AfterFunc(blockTimeout, func() { _ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) })
		defer timeout.Stop()
		err := cmd.Wait()
		r.output = out.String()
		if err != nil {
			return fmt.Errorf("%s: %w\n%s\nit said:\n%s", b, err, text, out)
		}
		return nil
	}
	return r.keepRunning(b, cmd, out)
}

// listens reports whether a process listens at an address of the page. It returns true for "".
func (r *reader) listens(address string) bool {
	if address == "" {
		return true
	}
	conn, err := net.Dial("tcp", r.replacer.Replace(address))
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// goEnv returns a cached value of go env, for settings that depend on the home directory.
var goEnv = func() func(string) string {
	var mu sync.Mutex // guards known, because pages run in parallel
	known := map[string]string{}
	return func(name string) string {
		mu.Lock()
		defer mu.Unlock()
		if known[name] == "" {
			// on error, a later go command reports the problem
			out, _ := exec.Command("go", "env", name).Output()
			known[name] = strings.TrimSpace(string(out))
		}
		return name + "=" + known[name]
	}
}()

// stopNodes stops the nodes that systemctl started.
func (r *reader) stopNodes() {
	found, _ := filepath.Glob(filepath.Join(r.dir, "*", "log")) // the pattern is valid
	for _, log := range found {
		cmd := exec.Command(filepath.Join(r.dir, "bin", "systemctl"), "stop", "tkcoord")
		cmd.Dir = filepath.Dir(log)
		_ = cmd.Run() // the node may have exited
		if text, err := os.ReadFile(log); r.t.Failed() {
			r.t.Logf("%s: %v\n%s", log, err, text)
		}
	}
}

// compare checks the output that a page shows against the actual output of the previous block.
func (r *reader) compare(b *block) error {
	var pattern []string
	for line := range strings.Lines(b.text) {
		fields := strings.Fields(line)
		for i, f := range fields {
			fields[i] = strings.ReplaceAll(regexp.QuoteMeta(r.replacer.Replace(f)), `\.\.\.`, ".*")
		}
		if len(fields) > 0 {
			pattern = append(pattern, `[ \t]*`+strings.Join(fields, `[ \t]+`)+`[ \t]*`)
		}
	}
	if !regexp.MustCompile(`(?m)^` + strings.Join(pattern, `\n(?:.*\n)*?`) + `$`).MatchString(strings.ReplaceAll(r.output, "\r\n", "\n")) {
		return fmt.Errorf("%s: the page says\n%sit was\n%s", b, b.text, r.output)
	}
	return nil
}
