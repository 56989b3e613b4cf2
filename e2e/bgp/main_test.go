// Package bgp_test tests the announcement of blocks to routers, by the agent and by BIRD and FRR.
package bgp_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
