package trafficlog

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
)

const runtimeTime = "2026-01-01T12:00:00.123456789Z"

// readAll returns the keys of a log's requests, and the problems of its malformed lines.
func readAll(t *testing.T, log, key string) (keys, problems []string) {
	for r := NewReader("log", strings.NewReader(log), mappingOf(t, key)); ; {
		switch req, err := r.Next(); {
		case errors.Is(err, io.EOF):
			return keys, problems
		case err != nil:
			problems = append(problems, err.Error())
		case len(req.Parts) > 0:
			keys = append(keys, req.Parts[0].Key)
		}
	}
}

// criLine and dockerLine format a fragment, which is final if text ends with a newline.
func criLine(stream, text string) string {
	if strings.HasSuffix(text, "\n") {
		return runtimeTime + " " + stream + " F " + text
	}
	return runtimeTime + " " + stream + " P " + text + "\n"
}

func dockerLine(stream, text string) string {
	line, _ := json.Marshal(map[string]string{"log": text, "stream": stream, "time": runtimeTime})
	return string(line) + "\n"
}

// Every request of each proxy is read exactly once, and no line is malformed, in every kind of container log.
func TestProxyLogs(t *testing.T) {
	prefixed := func(prefix string) func(string) string {
		return func(line string) string { return prefix + line }
	}
	fragmented := func(format func(stream, text string) string) func(string) string {
		return func(line string) (log string) {
			for text := range strings.SplitAfterSeq(line, " ") {
				log += format("stdout", text) + format("stderr", "\n")
			}
			return log
		}
	}
	containers := map[string]func(line string) string{
		"none":                prefixed(""),
		"CRI":                 prefixed("2026-01-01T13:00:00.123456789+01:00 stderr F "),
		"CRI in fragments":    fragmented(criLine),
		"Docker":              func(line string) string { return dockerLine("stdout", line) },
		"Docker in fragments": fragmented(dockerLine),
		"kubectl":             prefixed("[pod/web-7d4b9-x2x/proxy] "),
		"kubectl with times":  prefixed("[pod/web-7d4b9-x2x/proxy] " + runtimeTime + " "),
		"Compose":             prefixed("web-1  | "),
		"Compose with colors": prefixed("\x1b[36mweb-1  | \x1b[0m" + runtimeTime + " "),
	}
	for proxy, requests := range map[string]int{
		"nginx": 3, "caddy": 3, "caddy-2.6": 3, "caddy-console": 3, "traefik": 3, "traefik-json": 3, "envoy": 2, "istio": 3,
		"handwritten-nginx-image": 1, "handwritten-ingress-nginx": 1, "handwritten-istio-proxy": 1,
	} {
		output, err := os.ReadFile("testdata/" + proxy + ".log")
		if err != nil {
			t.Fatal(err)
		}
		for container, wrap := range containers {
			t.Run(proxy+"/"+container, func(t *testing.T) {
				var log strings.Builder
				for line := range strings.Lines(string(output)) {
					log.WriteString(wrap(line))
				}
				keys, problems := readAll(t, log.String(), "{client}")
				if !slices.Equal(keys, slices.Repeat([]string{"127.0.1.1"}, requests)) || problems != nil {
					t.Errorf("got the clients %q and the problems %q, want %d requests", keys, problems, requests)
				}
				if keys, _ := readAll(t, log.String(), "{method} {uri} {agent}"); slices.Index(keys, "GET /a?q=1 curl") != 0 {
					t.Errorf("got the requests %q", keys)
				}
			})
		}
	}
}

// Neither fragments nor messages hide a line that may be a request, and an ambiguous line has no client.
func TestMalformedContainerLogs(t *testing.T) {
	const message = "2026/01/01 12:00:00 [notice] 1#1: start worker processes\n"
	half := criLine("stdout", strings.Repeat("x", MaxLineLen/2))
	for _, c := range []struct {
		log  string
		line int
		want error
	}{
		{criLine("stdout", nginxLine), 1, errUnfinished},
		{dockerLine("stderr", nginxLine), 1, errUnfinished},
		{strings.Repeat(half, 4) + criLine("stdout", "\n"), 5, errTooLong},
		{strings.Replace(istioLine, "/a", `/a" 200 - 0 0 0 - "192.0.2.7" "`, 1), 1, errUnknownFormat},
		{istioLine[:strings.Index(istioLine, "inbound")], 1, errUnknownFormat},
		{envoyLine + envoyLine, 1, errSeveralRequests},
		{nginxLine + `\n` + nginxLine, 1, errSeveralRequests},
		{"info\t" + nginxLine, 1, errUnknownFormat},
		{message + "GET /a", 2, errUnknownFormat},
		{message + "192.0.2.9 /a", 2, errUnknownFormat},
		{message + "1767225600,ann", 2, errUnknownFormat},
		{message + nginxLine + "\njunk", 3, errUnknownFormat},
		{message + strings.Repeat("junk\n", maxMessageLines), maxMessageLines + 1, errUnknownFormat},
	} {
		want := fmt.Sprintf("log:%d: %v", c.line, c.want)
		if _, problems := readAll(t, c.log, "{client}"); !slices.Equal(problems, []string{want}) {
			t.Errorf("%.100q: got %q, want %q", c.log, problems, want)
		}
	}
}

func BenchmarkReader(b *testing.B) {
	for name, line := range map[string]string{"nginx": nginxLine, "envoy": envoyLine, "JSON": envoyJSON} {
		b.Run(name, func(b *testing.B) {
			r := NewReader("log", strings.NewReader(strings.Repeat(line+"\n", b.N)), mappingOf(b, "{client}"))
			for range b.N {
				if _, err := r.Next(); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
