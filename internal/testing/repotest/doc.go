// Package repotest has the tests that concern the repository as a whole: which package may import which,
// the style of Go files, the uses of denial reasons, the modules that the SDK links, and the scripts in .ci.
// It has no other code.
package repotest
