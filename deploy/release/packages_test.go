package main

import (
	"os"
	"runtime"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// sampleRelease writes a release of fake programs for both Linux architectures, with the real files
// of systemd, and returns its directory.
func sampleRelease(t *testing.T, version string) string {
	t.Helper()
	nfpm, err := findNFPM("../..")
	if err != nil {
		t.Fatal(err)
	}
	extras, err := readFiles("../systemd/*", "systemd/")
	if err != nil {
		t.Fatal(err)
	}
	const others = "LICENSE man/tkcoord.1 watch/alerts.yaml completion/tkcoord.bash completion/_tkcoord completion/tkcoord.fish"
	for name := range strings.FieldsSeq(others) {
		extras = append(extras, file{name, 0o644, []byte(name)})
	}
	targets := []target{sampleTarget("amd64"), sampleTarget("arm64")}
	for _, target := range targets {
		for _, b := range target.programs() {
			b.version, b.data = version, []byte(b.name+" "+version+" "+b.arch)
		}
	}
	files, err := pack(targets, extras, nil, nfpm)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := writeFiles(dir, files); err != nil {
		t.Fatal(err)
	}
	return dir
}

// The real dpkg and rpm install a release candidate, upgrade it to the release, and remove it.
func TestPackageLifecycle(t *testing.T) {
	for _, name := range []string{"preinstall.sh", "postinstall.sh", "preremove.sh", "postremove.sh"} {
		testenv.RequireLocal(t, "deploy/release/scripts/"+name, readText(t, "scripts/"+name))
	}
	requireLong(t)
	candidate, final := sampleRelease(t, "1.2.3-rc.1"), sampleRelease(t, "1.2.3")
	for _, m := range packageManagers {
		t.Run(m.format, func(t *testing.T) {
			r := newScratchRoot(t)
			install := func(dist string) string {
				suffix := "-*-" + runtime.GOARCH + "." + m.format
				return m.install(r, onlyFile(t, dist+"/tkcoord"+suffix), onlyFile(t, dist+"/tkjepsen"+suffix))
			}
			r.wantStep(install(candidate), "tkcoord was not started", "daemon-reload\n")
			r.wantInstalled(m.format)

			const settings = "TKCOORD_NODE_ID=mine\n"
			r.write("/etc/tkcoord/tkcoord.env", settings)
			r.write("/etc/tkcoord-edge/tkcoord-edge.env", settings)
			r.write("/etc/tkcoord/node.pem", "certificate")
			r.write("/var/lib/tkcoord/identity", "data")
			r.wantStep(install(final), "tkcoord was not restarted",
				"daemon-reload\nis-active --quiet tkcoord.service\nis-active --quiet tkcoord-edge.service\n")
			r.wantText("/usr/bin/tkcoord", "tkcoord 1.2.3 "+runtime.GOARCH)
			r.wantText("/usr/bin/tkjepsen", "tkjepsen 1.2.3 "+runtime.GOARCH)
			r.wantText("/etc/tkcoord/tkcoord.env", settings)
			r.wantText("/etc/tkcoord-edge/tkcoord-edge.env", settings)

			const units = "tkcoord-edge.service tkcoord.service\n"
			calls := "stop " + units + "--no-reload disable " + units + "daemon-reload\n"
			if m.format == "deb" {
				calls += "daemon-reload\n" // A purge is a second step.
			}
			r.wantStep(m.remove(r, "tkjepsen", "tkcoord"), "/var/lib/tkcoord was kept", calls)
			r.wantText("/var/lib/tkcoord/identity", "data")
			r.wantText("/etc/tkcoord/node.pem", "certificate")
			r.run("getent", "passwd", "tkcoord")
			for _, name := range []string{"/usr/bin/tkcoord", "/usr/lib/systemd/system/tkcoord.service", "/usr/share/tkcoord"} {
				if r.has(name) {
					t.Errorf("%s remains after the removal", name)
				}
			}

			// The user and the data exist already.
			r.wantStep(install(final), "tkcoord was not started", "daemon-reload\n")
			r.wantText("/var/lib/tkcoord/identity", "data")
		})
	}
}

// wantStep checks the output of a package manager, and the calls of systemctl since the last step.
func (r scratchRoot) wantStep(output, message, calls string) {
	r.t.Helper()
	if !strings.Contains(output, message) {
		r.t.Errorf("the output lacks %q:\n%s", message, output)
	}
	r.wantText("/systemctl.log", calls)
	r.write("/systemctl.log", "")
}

func (r scratchRoot) wantText(name, want string) {
	r.t.Helper()
	if got := readText(r.t, r.dir+name); got != want {
		r.t.Errorf("%s has %q, want %q", name, got, want)
	}
}

// wantInstalled checks the files of a new installation.
func (r scratchRoot) wantInstalled(format string) {
	r.t.Helper()
	license := map[string]string{"deb": "/usr/share/doc/tkcoord/copyright", "rpm": "/usr/share/licenses/tkcoord/LICENSE"}[format]
	for name, want := range map[string]string{
		"/usr/bin/tkcoord": "root:root 755", "/etc/tkcoord": "root:tkcoord 750", "/etc/tkcoord/tkcoord.env": "root:tkcoord 640",
		"/var/lib/tkcoord": "tkcoord:tkcoord 700", "/usr/share/man/man1/tkcoord.1.gz": "root:root 644", license: "root:root 644",
		"/usr/share/bash-completion/completions/tkcoord": "root:root 644", "/usr/share/tkcoord/alerts.yaml": "root:root 644",
		"/etc/tkcoord-edge": "root:tkcoord-edge 750", "/etc/tkcoord-edge/tkcoord-edge.env": "root:tkcoord-edge 640",
	} {
		if got := strings.TrimSpace(r.run("stat", "-c", "%U:%G %a", name)); got != want {
			r.t.Errorf("%s is %s, want %s", name, got, want)
		}
	}
	for _, name := range []string{"tkcoord.service", "tkcoord-edge.service"} {
		if unit := readText(r.t, r.dir+"/usr/lib/systemd/system/"+name); !strings.Contains(unit, "\nExecStart=/usr/bin/tkcoord ") {
			r.t.Errorf("%s does not start the installed program:\n%s", name, unit)
		}
	}
}

// The packages of the other architecture say so, and the fault suite requires its own version of tkcoord.
func TestPackageMetadata(t *testing.T) {
	requireLong(t, "dpkg-deb", "rpm")
	suite := sampleRelease(t, "1.2.3-rc.1") + "/tkjepsen-1.2.3-rc.1-linux-arm64"
	deb := mustRun(t, "dpkg-deb", "--show", "--showformat=${Version} ${Architecture} ${Depends}", suite+".deb")
	if want := "1.2.3~rc.1-1 arm64 tkcoord (= 1.2.3~rc.1-1)"; deb != want {
		t.Errorf("deb: got %q, want %q", deb, want)
	}
	const format = "--qf=%{EVR} %{ARCH} %{BUILDHOST} %{BUILDTIME} [%{REQUIRENEVRS};]"
	rpm := mustRun(t, "rpm", "--dbpath", t.TempDir(), "-qp", format, suite+".rpm")
	if want := "1.2.3~rc.1-1 aarch64 localhost 1797512704 tkcoord = 1.2.3~rc.1-1;"; !strings.HasPrefix(rpm, want) {
		t.Errorf("rpm: got %q, want %q", rpm, want)
	}
}

// skopeo copies the whole index, as the workflow does, and finds each architecture in the copy.
func TestImageWithSkopeo(t *testing.T) {
	requireLong(t, "skopeo")
	copied := t.TempDir()
	mustRun(t, "skopeo", "copy", "--all", "--preserve-digests",
		"oci-archive:"+sampleRelease(t, "1.2.3")+"/tkcoord-1.2.3.image.tar", "oci:"+copied+":1.2.3")
	for _, arch := range []string{"amd64", "arm64"} {
		one := t.TempDir()
		mustRun(t, "skopeo", "--override-arch", arch, "copy", "oci:"+copied+":1.2.3", "dir:"+one)
		layer := strings.TrimSpace(mustRun(t, "skopeo", "inspect", "--format={{index .Layers 0}}", "dir:"+one))
		data, err := os.ReadFile(one + "/" + strings.TrimPrefix(layer, "sha256:"))
		if err != nil {
			t.Fatal(err)
		}
		if texts, _ := untar(t, gunzip(t, data)); texts["usr/bin/tkcoord"] != "tkcoord 1.2.3 "+arch {
			t.Errorf("the image for %s has the program %q", arch, texts["usr/bin/tkcoord"])
		}
	}
}
