// Package machine does nothing but reach the types of the state machine. TestImportersCompileLittle
// counts the functions that the compiler generates for it.
package machine

import "github.com/tkcoord/tkcoord/fsm"

var (
	Machine *fsm.Machine
	View    *fsm.View
)
