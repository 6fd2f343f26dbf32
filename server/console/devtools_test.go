package console_test

import (
	"bufio"
	"encoding/json"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"
)

// patience only ends a test that would otherwise hang.
const patience = 5 * time.Minute

// A chromium is one tab of a headless Chromium, which is driven through the DevTools protocol on a pair of
// pipes. A library for that would add minutes to each build of the tests.
type chromium struct {
	t        *testing.T
	commands *os.File
	messages *bufio.Reader
	session  string
	lastID   int
	// complaints has the exceptions and the violations of the security policy that pages have caused.
	complaints []string
}

func startChromium(t *testing.T) *chromium {
	program, err := exec.LookPath("chromium")
	if err != nil {
		t.Fatal(err)
	}
	profile := must(os.MkdirTemp("", "chromium"))
	cmd := exec.Command(program, "--headless", "--remote-debugging-pipe", "--user-data-dir="+profile, "--no-first-run", "--disable-gpu",
		"--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-proxy-server",
		"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost")
	if os.Geteuid() == 0 {
		cmd.Args = append(cmd.Args, "--no-sandbox") // Chromium's sandbox refuses to run as root.
	}
	pipe := func() (r, w *os.File) {
		r, w, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		return r, w
	}
	commandsIn, commands := pipe()
	messages, messagesOut := pipe()
	cmd.ExtraFiles = []*os.File{commandsIn, messagesOut}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	commandsIn.Close()
	messagesOut.Close()
	messages.SetReadDeadline(time.Now().Add(patience))
	t.Cleanup(func() {
		commands.Close() // This ends the browser.
		defer time.AfterFunc(10*time.Second, func() { cmd.Process.Kill() }).Stop()
		cmd.Wait()
		messages.Close()
		os.RemoveAll(profile)
	})
	c := &chromium{t: t, commands: commands, messages: bufio.NewReader(messages)}
	tab := c.call("Target.createTarget", object{"url": "about:blank"})["targetId"]
	c.session = c.call("Target.attachToTarget", object{"targetId": tab, "flatten": true})["sessionId"].(string)
	c.call("Log.enable", nil)
	c.call("Runtime.enable", nil)
	c.call("Emulation.setFocusEmulationEnabled", object{"enabled": true})
	return c
}

type object = map[string]any

// call sends a command and returns its result, which is nil if the command has failed.
func (c *chromium) call(method string, params object) object {
	c.t.Helper()
	c.lastID++
	command := object{"id": c.lastID, "method": method}
	if params != nil {
		command["params"] = params
	}
	if c.session != "" {
		command["sessionId"] = c.session
	}
	must(c.commands.Write(append(must(json.Marshal(command)), 0)))
	for {
		text, err := c.messages.ReadString(0)
		var message struct {
			ID     int
			Method string
			Result object
		}
		if err == nil {
			err = json.Unmarshal([]byte(text[:len(text)-1]), &message)
		}
		switch {
		case err != nil:
			c.t.Fatalf("%s %v: %v", method, params, err)
		case message.ID == c.lastID:
			return message.Result
		case message.Method == "Runtime.exceptionThrown",
			message.Method == "Log.entryAdded" && strings.Contains(text, `"source":"security"`):
			c.complaints = append(c.complaints, text)
		}
	}
}

// eval returns the value of a JavaScript expression, or nil if it has failed.
func (c *chromium) eval(expression string) any {
	c.t.Helper()
	result, _ := c.call("Runtime.evaluate", object{"expression": expression, "returnByValue": true})["result"].(object)
	return result["value"]
}

// await waits until the page has loaded and a JavaScript expression is true.
func (c *chromium) await(expression string) {
	c.t.Helper()
	for end := time.Now().Add(time.Minute); c.eval("document.readyState == 'complete' && "+expression) != true; {
		if time.Now().After(end) {
			c.t.Fatalf("timed out waiting for %s in: %v", expression, c.eval("location + ' ' + document.body.innerText"))
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// awaitText waits until the page shows a text.
func (c *chromium) awaitText(text string) {
	c.t.Helper()
	c.await("document.body.innerText.includes(" + string(must(json.Marshal(text))) + ")")
}

func (c *chromium) open(url string) {
	c.t.Helper()
	c.eval("window.isOld = true")
	c.call("Page.navigate", object{"url": url})
	c.await("!window.isOld")
}

func (c *chromium) press(key string, code int, text string) {
	c.call("Input.dispatchKeyEvent", object{"type": "keyDown", "key": key, "windowsVirtualKeyCode": code, "text": text})
	c.call("Input.dispatchKeyEvent", object{"type": "keyUp", "key": key, "windowsVirtualKeyCode": code})
}

// tabTo presses Tab until an element that matches a CSS selector has the focus.
func (c *chromium) tabTo(selector string) {
	c.t.Helper()
	for range 100 {
		if c.eval("document.activeElement.matches(`"+selector+"`)") == true {
			return
		}
		c.press("Tab", 9, "")
	}
	c.t.Fatalf("the keyboard does not reach %s", selector)
}

func (c *chromium) typeText(text string) { c.call("Input.insertText", object{"text": text}) }

func (c *chromium) pressEnter() { c.press("Enter", 13, "\r") }
