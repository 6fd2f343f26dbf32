// Package node does nothing but reach the types of a whole node. TestImportersCompileLittle counts
// the functions that the compiler generates for it.
package node

import "github.com/tkcoord/tkcoord/server"

var Server *server.Server
