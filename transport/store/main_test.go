package store

import (
	"testing"

	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

func TestMain(m *testing.M) { rafttest.Main(m) }
