// Package console serves the web console of a node, which docs/operators/console.md describes.
//
// The console has no privileges of its own. Each page gets its data from package service, through
// the guard and with the identity of the browser's user, so roles, audit records and admission control are
// those of the API. Pages are rendered on the server from the files in templates, and work without
// JavaScript. The script in assets only fetches the page again, and copies the elements that have the
// attribute data-live.
//
// Policies and keys are named in the query of a URL and never in its path, in which browsers would
// resolve dots and slashes. Templates pass all text that a caller may have chosen through the
// function "text", which makes invisible characters visible.
//
// # Reading order
//
//  1. console.go has the routes and the defenses against other sites, and session.go signs users in.
//  2. visit.go calls the services and renders a page, and format.go has the functions of the templates.
//  3. overview.go, policy.go, key.go, regions.go and history.go have the pages. chart.go draws traffic,
//     pace.go forecasts a key's usage, and change.go changes a key.
//
// This package is not a stable API.
package console
