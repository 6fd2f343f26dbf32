//go:build !unix

package transport

func chownToDirOwner(string) error { return nil }

func checkWritable(string) error { return nil }
