// Web is an HTTP server that lets each client address log in five times a minute, across all
// instances of the server.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/edgehttp"
)

func main() {
	// Docker, systemd and Kubernetes stop a process with SIGTERM. The edge must be closed then,
	// or its unspent credits are lost until their window ends.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cfg, err := edge.ConfigFromEnv() // the nodes in TKCOORD_ADDR, or else tkcoord dev
	if err != nil {
		log.Fatal(err)
	}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close() // returns unspent credits to the cluster

	limit, err := edgehttp.New(e.Limiter("login"), edgehttp.DefaultOptions())
	if err != nil {
		log.Fatal(err)
	}
	login := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprintln(w, "welcome") })
	server := &http.Server{Addr: "127.0.0.1:8080", Handler: limit(login)}
	context.AfterFunc(ctx, func() { server.Close() })
	log.Println("welcomes at http://" + server.Addr)
	log.Println(server.ListenAndServe())
}
