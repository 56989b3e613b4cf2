// Package machines_test tests the virtual machines of KubeVirt and IPAMClaims with real agents and plugins. A network namespace is the
// guest; e2e/kubernetes has a real one.
package machines_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
