// Package guard_test tests what containers with guard can send and receive. `make test-debian` adds the tests with the
// tags vlan and bond.
package guard_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
