package cli

import (
	"net"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
)

// Neither the commands nor an edge use a proxy from the environment. The test's proxy accepts every
// connection and responds with garbage, and must never be contacted.
func TestNoProxyOnTheWay(t *testing.T) {
	t.Parallel() // it mostly waits
	c := startReal(t, 1, onePerHour)
	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	var asked atomic.Int64
	go func() {
		for {
			conn, err := proxy.Accept()
			if err != nil {
				return
			}
			asked.Add(1)
			_, _ = conn.Write([]byte("HTTP/1.1 200 OK\r\n\r\n<html>Welcome to the internet</html>"))
			conn.Close()
		}
	}()
	env := append(os.Environ(), asProgram+"=1", "NO_PROXY=", "no_proxy=")
	for _, name := range []string{"HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"} {
		env = append(env, name+"=http://"+proxy.Addr().String(), strings.ToLower(name)+"=http://"+proxy.Addr().String())
	}
	_, port, _ := net.SplitHostPort(c.members[0].addresses().GRPC)
	at := "0.0.0.0:" + port // this machine, but not a loopback address, which would bypass the proxy anyway
	for _, args := range [][]string{{"status"}, {"check", "p", "k"}, {"check", "--local", "p", "k"}} {
		cmd := exec.Command(os.Args[0], append(args, "--addr", at)...)
		cmd.Env = env
		if out, err := cmd.CombinedOutput(); err != nil || asked.Load() != 0 {
			t.Errorf("%v: %v, the proxy was asked %d times:\n%s", args, err, asked.Swap(0), out)
		}
	}
}
