// Package ipvlan_test tests the modes of the plugin ipvlan, and how it shares a parent. Most of the tests run in a
// guest (e2e/vm/guest).
package ipvlan_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
