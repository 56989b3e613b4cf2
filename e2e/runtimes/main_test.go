// Package runtimes_test tests the plugins and network policies with containerd and nerdctl.
package runtimes_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
