// Package vxlan_test tests the plugin vxlan: routed overlay networks, and segments.
package vxlan_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
