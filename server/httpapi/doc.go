// Package httpapi serves the HTTP API of a node.
//
// This package is not a stable API.
package httpapi

import _ "github.com/danielgtaylor/huma/v2" // The API is declared with huma.
