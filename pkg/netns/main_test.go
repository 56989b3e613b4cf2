package netns_test

import (
	"testing"

	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/testutil"
)

func TestMain(m *testing.M) {
	testutil.Isolate()
	netns.RequireRoot = testutil.RequireRoot
	m.Run()
}
