package console_test

import (
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"
)

var long = flag.Bool("long", false, "also run the test that needs Chromium")

// TestChromium uses the console in a real browser, and only with the keyboard. A proxy on loopback connects the
// browser to the cluster, whose network is in memory.
func TestChromium(t *testing.T) {
	if !*long {
		t.Skip("it needs Chromium; run it with -long")
	}
	b := newTokenBrowser(t, policies, 1)
	proxy := httputil.NewSingleHostReverseProxy(must(url.Parse(b.url)))
	proxy.Transport = b.http.Transport
	console := httptest.NewServer(proxy)
	defer console.Close()
	const hostile = `<img src=x onerror="window.attacked=true">`
	check := func(n int, key string) { b.api(n, "/v1/check", fmt.Sprintf(`{"policy": "monthly", "key": %q}`, key)) }
	check(3, hostile)
	check(11, strings.Repeat("w", 80))
	keyPage := console.URL + "/console/key?policy=monthly&key=" + url.QueryEscape(hostile)

	c := startChromium(t)
	c.open(console.URL + "/console/policy?name=monthly")
	c.tabTo("[name=token]")
	c.typeText("token-of-the-operator")
	c.pressEnter()
	c.awaitText("Busiest keys")
	c.tabTo("[name=key]")
	c.typeText(hostile)
	c.pressEnter()
	c.awaitText("3 of 10")

	t.Log("An update keeps the focus and the input.")
	c.tabTo("#amount")
	c.typeText("5")
	check(1, hostile)
	c.awaitText("4 of 10")
	c.pressEnter()
	c.awaitText("Top up by 5?")
	c.tabTo(".primary")
	c.pressEnter()
	c.awaitText("The key was topped up")
	c.open(c.eval("location.href").(string))
	c.awaitText("4 of 15")
	c.await("!window.attacked && document.querySelector('main img') === null")

	t.Log("The forms block and unblock a customer.")
	for _, step := range [][3]string{{"#reason", "Block this key?", "was blocked"}, {"#unblock button", "Lift the block?", "was lifted"}} {
		c.tabTo(step[0])
		c.pressEnter()
		c.awaitText(step[1])
		c.tabTo(".primary")
		c.pressEnter()
		c.awaitText(step[2])
	}

	t.Log("Every page fits a phone, and follows the color scheme.")
	c.call("Emulation.setDeviceMetricsOverride", object{"width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": false})
	c.call("Emulation.setEmulatedMedia", object{"features": []object{{"name": "prefers-color-scheme", "value": "dark"}}})
	for _, path := range []string{
		"/", "/console/policies", "/console/policy?name=monthly", "/console/policy?name=db", "/console/regions", "/console/history",
		"/console/audit", "/console/key?policy=monthly&key=" + strings.Repeat("w", 80),
	} {
		c.open(console.URL + path)
		c.await("document.documentElement.scrollWidth <= 360 && getComputedStyle(document.body).backgroundColor == 'rgb(15, 18, 24)'")
	}
	for _, complaint := range c.complaints {
		t.Error(complaint)
	}

	t.Log("Another site can link to the console, but cannot submit its forms.")
	other := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, `<!doctype html><a href="%s">link</a><form method="post" action="%s&kind=reset">
			<button name="confirmation" value="9999999999999.x">win</button></form>`,
			keyPage, strings.Replace(keyPage, "/key?", "/change?", 1))
	}))
	defer other.Close()
	c.open(other.URL) // It has another port of the same host, so the browser sends the cookie with the form.
	c.tabTo("button")
	c.pressEnter()
	c.awaitText("came from another site")
	c.open(strings.Replace(other.URL, "127.0.0.1", "localhost", 1))
	c.tabTo("a")
	c.pressEnter()
	c.awaitText("4 of 15")

	t.Log("The page says when it is out of date.")
	console.Close()
	c.awaitText("The page cannot be updated")
}
