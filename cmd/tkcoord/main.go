// Command tkcoord runs a node of the coordinator, and queries and administers a cluster.
package main

import (
	"os"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/internal/cli"
)

func main() {
	os.Exit(cli.Main())
}
