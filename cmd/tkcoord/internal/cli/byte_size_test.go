package cli

import "testing"

func TestByteSize(t *testing.T) {
	for text, want := range map[string]byteSize{"0": 0, "1000": 1000, "3KiB": 3 << 10, "1025MiB": 1025 << 20, "2048TiB": 2 << 50} {
		var got byteSize
		if err := got.Set(text); err != nil || got != want || got.String() != text {
			t.Errorf("Set(%q) = %v, with the value %d (%v); want %d", text, err, int64(got), got, int64(want))
		}
	}
	for text, want := range map[string]byteSize{"2Gi": 2 << 30, "1.5GiB": 3 << 29, "1.5 GiB": 3 << 29, "010 B": 10, "0.1Ki": 102} {
		var got byteSize
		if err := got.Set(text); err != nil || got != want {
			t.Errorf("Set(%q) = %v, with the value %d; want %d", text, err, int64(got), int64(want))
		}
	}
	for _, text := range []string{"", "MiB", "-1", "1.5", "2G", "1e3", "1,5GiB", "64MB", "9999999999TiB"} {
		if err := new(byteSize).Set(text); err == nil {
			t.Errorf("Set(%q) succeeded", text)
		}
	}
}
