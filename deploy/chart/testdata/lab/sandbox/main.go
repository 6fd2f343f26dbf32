// Command sandbox holds the namespaces of a pod until it gets SIGTERM. With arguments, it instead
// prints those of them that are addresses at which it can open a TCP connection.
package main

import (
	"fmt"
	"net"
	"os"
	"os/signal"
	"syscall"
	"time"
)

func main() {
	if len(os.Args) == 1 {
		stop := make(chan os.Signal, 1)
		signal.Notify(stop, syscall.SIGTERM)
		<-stop
	}
	for _, address := range os.Args[1:] {
		if conn, err := net.DialTimeout("tcp", address, 3*time.Second); err == nil {
			conn.Close()
			fmt.Println(address)
		}
	}
}
