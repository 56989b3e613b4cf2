// Package hostgw_test tests routed containers: the plugin hostgw, and the routes that the agent keeps to other hosts.
package hostgw_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
