// Package chains_test tests our plugins in chains with the reference plugins.
package chains_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
