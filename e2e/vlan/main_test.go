// Package vlan_test tests the key vlan of macvlan and ipvlan. Most of the tests run in a guest (e2e/vm/guest).
package vlan_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
