// Lock uses a semaphore as a distributed lock, to do work that only one process may do at a time.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/tkcoord/tkcoord/edge"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err) // Exit here and not in run, because log.Fatal skips deferred calls such as Close.
	}
}

func run() error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cfg, err := edge.ConfigFromEnv() // the nodes in TKCOORD_ADDR, or else tkcoord dev
	if err != nil {
		return err
	}
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return err
	}
	defer e.Close()

	deploy, err := e.Semaphore("deploy", edge.SemaphoreOptions{})
	if err != nil {
		return err
	}
	permit, err := deploy.Acquire(ctx, "", 1) // blocks until the lock is free
	if err != nil {
		return err
	}
	defer permit.Release()
	working, cancel := context.WithCancel(permit.Context())
	defer cancel()
	context.AfterFunc(ctx, cancel)
	work(working, permit.Token())
	return nil
}

// work stands for the protected work. Real work must stop when ctx ends, which means that the lock
// was lost or the process is shutting down, and should send the fencing token with each write.
func work(ctx context.Context, token uint64) {
	fmt.Println("it is my turn:", ctx.Err() == nil && token > 0)
}
