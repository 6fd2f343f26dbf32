// TestSelection inserts a mutant into this program. Like a suite, it links package active even without the overlay.
package main

import _ "github.com/tkcoord/tkcoord/jepsen/mutant/active"

func main() {}
