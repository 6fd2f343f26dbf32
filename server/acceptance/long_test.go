//go:build slow

package acceptance

import "flag"

var long = flag.Bool("long", false, "run more windows, edges and seeds")

// ifLong returns full if the flag -long is set, and otherwise quick.
func ifLong[T any](full, quick T) T {
	if *long {
		return full
	}
	return quick
}
