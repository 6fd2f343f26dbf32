package trafficlog

import (
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// newYear is the start of 2026 in Unix ms.
const newYear clock.Millis = 1_767_225_600_000

const (
	nginxLine = `2001:db8:1:2::7 - a [b] c [01/Jan/2026:01:00:00 +0100] "GET /a\x22b?q=1 HTTP/1.1" 200 512 "-" ` +
		`"x \"y\"" "192.0.2.8, 192.0.2.9"`
	envoyLine = `[2026-01-01T00:00:00.250Z] "GET /a" HTTP/1.1" 200 - 0 512 3 2 "192.0.2.8,192.0.2.9" "x" "y" "id" ` +
		`"example.com" "192.0.2.1:80"`
	envoyJSON = `{"start_time":"2026-01-01T00:00:00.250Z","downstream_remote_address":"[2001:db8:1:2::7]:443","path":"/a?q=1",` +
		`"user":null,"bytes_sent":512,"auth":{"sub":"ann"}}`
	nginxJSON = `{"time_local":"01/Jan/2026:00:00:00 +0000","remote_addr":"192.0.2.9","request":"PUT /a?q=1 HTTP/2.0"}`
	istioLine = `[2026-01-01T00:00:00.250Z] "GET /a HTTP/2" 503 UF,URX reset - "TLS error: 1 2" 0 512 3 - "192.0.2.8" "curl" "id" ` +
		`"example.com" "192.0.2.1:80" inbound|80|| - 192.0.2.1:80 [2001:db8:1:2::7]:0 - default`
	caddyJSON = `{"ts":1767225600.25,"user_id":"ann","size":512,"request":{"remote_ip":"192.0.2.1","client_ip":"192.0.2.9",` +
		`"headers":{"X-Api-Key":["k"],"X-Forwarded-For":["192.0.2.7","192.0.2.8"]}}}`
	traefikLine = `192.0.2.8, 192.0.2.9 - u ] "x [01/Jan/2026:00:00:00 +0000] "GET /a"\ HTTP/1.1" - - "-" "y\" 1 "-" "-" 0ms`
)

func mappingOf(t testing.TB, key string) *Mapping {
	t.Helper()
	template, err := ParseTemplate(key)
	if err != nil {
		t.Fatal(err)
	}
	return &Mapping{Charges: []Charge{{"api", template}}}
}

func TestAccessLogs(t *testing.T) {
	longKey := strings.Repeat("k", 5000)
	for _, c := range []struct {
		line, template, key string
		after               clock.Millis
	}{
		{nginxLine, "{client}|{address}|{forwarded}", "2001:db8:1:2::|2001:db8:1:2::7|192.0.2.9", 0},
		{nginxLine, "{user}|{method}|{path}|{uri}|{status}|{bytes}|{agent}", `a [b] c|GET|/a"b|/a"b?q=1|200|512|x "y"`, 0},
		{nginxLine, "{referer}", "", 0},
		{`192.0.2.9 - - [01/Jan/2026:00:00:00 +0000] "\x16\x03" 400 -`, "{client}", "192.0.2.9", 0},
		{`192.0.2.9 - - [01/Jan/2026:00:00:00 +0000] "GET /\xFF HTTP/1.1" 400 0`, "{path}", `"/\xff"`, 0},
		{envoyLine, "{client}|{path}|{agent}|{host}|{bytes}", `192.0.2.9|/a"|x" "y|example.com|512`, 250},
		{"example.com:443 " + nginxLine, "{client}|{host}", "2001:db8:1:2::|example.com:443", 0},
		{"192.0.2.1:443 " + nginxLine, "{client}", "2001:db8:1:2::", 0},
		{`unix: - - [01/Jan/2026:00:00:00 +0000] "GET / HTTP/1.1" 200 5 "-" "-" "192.0.2.9"`, "{forwarded}", "192.0.2.9", 0},
		{traefikLine, "{client}|{user}|{uri}|{agent}", `192.0.2.9|u ] "x|/a"\|y\`, 0},
		{istioLine, "{client}|{forwarded}|{bytes}|{agent}|{host}", "2001:db8:1:2::|192.0.2.8|512|curl|example.com", 250},
		{caddyJSON, "{client}|{forwarded}|{user}|{bytes}|{request.headers.X-Api-Key}", "192.0.2.9|192.0.2.8|ann|512|k", 250},
		{`{"ClientHost":"192.0.2.9","StartUTC":"2026-01-01T00:00:00.25Z","time":"2026-01-01T00:00:07Z"}`, "{client}", "192.0.2.9", 250},
		{`{"ts":1767225600,"level":"info","msg":"served","tenant":"acme"}`, "{tenant}", "acme", 0},
		{`{"client":"192.0.2.9:4711","time":"2026-01-01T00:00:00Z"}`, "{client}", "192.0.2.9", 0},
		{envoyJSON, "{client}|{path}|{bytes}|{auth.sub}", "2001:db8:1:2::|/a|512|ann", 250},
		{envoyJSON, "{user}", "", 250},
		{nginxJSON, "{client}|{method}|{path}", "192.0.2.9|PUT|/a", 0},
		{`{"time":1767225600.25,"policy":"api","key":17}`, "", "17", 250},
		{`{"time":1.76722560025e9,"policy":"api","key":"a"}`, "", "a", 250},
		{`{"ts":1767225600250,"policy":"api","key":"a"}`, "", "a", 250},
		{`{"time":1767225600250000000,"policy":"api","key":"` + longKey + `"}`, "", escrow.KeyOf(longKey), 250},
	} {
		req, err := NewReader("log", strings.NewReader(c.line), mappingOf(t, c.template)).Next()
		if err != nil {
			t.Errorf("%s: %v", c.line, err)
			continue
		}
		var want []Part
		if c.key != "" {
			want = []Part{{Policy: "api", Key: c.key, Cost: 1}}
		}
		if !slices.Equal(req.Parts, want) || req.At != newYear+c.after || req.WholeSecond != (c.after == 0) {
			t.Errorf("%s of %s: got %+v, want %v at +%d ms", c.template, c.line, req, want, c.after)
		}
	}
}

// Each malformed line is reported with its number, and does not affect the next line.
func TestMalformedLines(t *testing.T) {
	for line, want := range map[string]string{
		"hello":                      "neither JSON nor",
		nginxLine[:len(nginxLine)-3]: "ends within a quoted field",
		strings.Replace(nginxLine, "Jan", "\x1b", 1):         `time: got "01/\x1b/2026`,
		"Jan 1 00:00:00 web nginx: " + nginxLine:             "neither JSON nor",
		"192.0.2.1 " + nginxLine:                             "neither JSON nor",
		"x" + nginxLine:                                      "neither JSON nor",
		strings.Replace(envoyLine, ",", `" ",`, 1):           "no client address",
		`{"time":1,"level":"info","msg":"GET /a"}`:           "no client address",
		`{"time":1,"remote_addr":"example.com"}`:             "want an IP address",
		envoyJSON[:40]:                                       "not valid JSON",
		`{"policy":"api","key":"a"}`:                         `no "time"`,
		`{"time":-5,"policy":"api","key":"a"}`:               "time: got",
		`{"time":"9999-12-31T00:00:00Z"}`:                    "time: got",
		`{"time":1,"policy":"api"}`:                          `no "key"`,
		`{"time":1,"policy":"api","key":{}}`:                 "key: got",
		`{"time":1,"policy":"api","key":"a","cost":1.5}`:     "cost: got",
		`{"time":1,"policy":"api","key":"a","cost":-1}`:      "cost: got",
		`{"time":1,"policy":"api","key":"a","op":"refund"}`:  "op: got",
		`{"time":1,"parts":[]}`:                              "parts: got",
		`{"time":1,"op":"settle","reservation":"r"}`:         "costs: got",
		`{"time":1,"domain":"d","descriptors":[{"key":""}]}`: "entries: got",
		strings.Repeat("x", 2*MaxLineLen+7):                  "more than 1048576 bytes",
	} {
		r := NewReader("log", strings.NewReader("\ufeff"+nginxLine+"\r\n\n"+line+"\n"+envoyLine), mappingOf(t, "{client}"))
		_, before := r.Next()
		_, err := r.Next()
		_, after := r.Next()
		_, end := r.Next()
		if err == nil || !strings.HasPrefix(err.Error(), "log:3: ") || !strings.Contains(err.Error(), want) {
			t.Errorf("%.80s: got %v, want log:3 and %s", line, err, want)
		}
		if before != nil || after != nil || end != io.EOF {
			t.Errorf("%.80s: the other lines gave %v, %v and %v", line, before, after, end)
		}
	}
}

// A compressed log that is cut off is an error, rather than a shorter log.
func TestGzip(t *testing.T) {
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	io.WriteString(w, nginxLine+"\n")
	w.Close()
	for cut, want := range map[int]error{0: io.EOF, 4: io.ErrUnexpectedEOF} {
		r := NewReader("log", bytes.NewReader(compressed.Bytes()[:compressed.Len()-cut]), mappingOf(t, "{client}"))
		_, first := r.Next()
		if _, err := r.Next(); first != nil || !errors.Is(err, want) {
			t.Errorf("without %d bytes: got %v and %v, want a request and %v", cut, first, err, want)
		}
	}
}

func TestSorter(t *testing.T) {
	for _, c := range []struct {
		name    string
		options SortOptions
		logs    []string // each word is the time of a line, in seconds
		want    string   // the times in ms
	}{
		{"sorts", SortOptions{BufferSize: 1e6}, []string{"2.5 1.5 2.25 0.5"}, "500 1500 2250 2500"},
		{"merges", SortOptions{BufferSize: 500}, []string{"1 3 5 7", "2 4 6"}, "1000 2000 3000 4000 5000 6000 7000"},
		{"skips what comes too late", SortOptions{BufferSize: 300}, []string{"5 6 7 1 8"}, "5000 6000 late 7000 8000"},
		{"spreads", SortOptions{BufferSize: 1e6, Spread: true}, []string{"1 2 1 1", "1"}, "1000 1250 1500 1750 2000"},
		{"does not spread", SortOptions{BufferSize: 1e6}, []string{"1 1"}, "1000 1000"},
		{"does not spread precise times", SortOptions{BufferSize: 1e6, Spread: true}, []string{"1 1 1.1"}, "1000 1000 1100"},
	} {
		var readers []*Reader
		for _, times := range c.logs {
			var text strings.Builder
			for at := range strings.FieldsSeq(times) {
				fmt.Fprintf(&text, `{"time":%s,"policy":"api","key":"k"}`+"\n", at)
			}
			readers = append(readers, NewReader("log", strings.NewReader(text.String()), &Mapping{}))
		}
		var got []string
		for s := NewSorter(readers, c.options); ; {
			req, err := s.Next()
			if errors.Is(err, ErrLate) {
				got = append(got, "late")
				continue
			}
			if err != nil {
				break
			}
			got = append(got, fmt.Sprint(int64(req.At)))
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s: got %v, want %s", c.name, got, c.want)
		}
	}
}

// No line makes the reader panic, or return a request that the state machine cannot take.
func FuzzReader(f *testing.F) {
	for _, line := range []string{nginxLine, envoyLine, envoyJSON, nginxJSON, istioLine, caddyJSON, traefikLine} {
		for cut := 1; cut <= len(line); cut += 13 {
			f.Add(line[:cut])
		}
	}
	mapping := mappingOf(f, "{client}{path}")
	f.Fuzz(func(t *testing.T, line string) {
		req, err := NewReader("log", strings.NewReader(line), mapping).Next()
		if err != nil {
			return
		}
		for _, p := range req.Parts {
			if !isInRange(int64(req.At)) || len(p.Key) > escrow.MaxKeyLen || !utf8.ValidString(p.Key) || p.Cost < 1 {
				t.Errorf("got %+v", req)
			}
		}
	})
}
