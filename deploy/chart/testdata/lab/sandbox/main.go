// Command sandbox holds the namespaces of a pod until it gets SIGTERM. With arguments, it instead
// prints those of them that are addresses at which it can open a TCP connection.
//
// With TKCOORD_URLS, it stands for an application, which makes a check when it starts and another
// some seconds after SIGTERM. With the argument check, it makes only one check.
package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

func main() {
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	switch url := os.Getenv("TKCOORD_URLS"); {
	case len(os.Args) == 1 && url == "":
		<-stop
	case len(os.Args) == 1:
		fmt.Println("start:", check(url))
		<-stop
		time.Sleep(3 * time.Second) // An edge that got SIGTERM at the same time would be gone by now.
		fmt.Println("stop:", check(url))
	case os.Args[1] == "check":
		fmt.Println(check(url))
	default:
		for _, address := range os.Args[1:] {
			if conn, err := net.DialTimeout("tcp", address, 3*time.Second); err == nil {
				conn.Close()
				fmt.Println(address)
			}
		}
	}
}

// check returns the status code and the body of the response to a check, or the error.
func check(url string) string {
	res, err := http.Post(url+"/v1/check", "application/json", strings.NewReader(`{"policy": "api", "key": "sandbox"}`))
	if err != nil {
		return err.Error()
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("%d %s", res.StatusCode, body)
}
