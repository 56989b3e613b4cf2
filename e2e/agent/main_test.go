// Package agent_test tests underlayd and underlayctl as an operator uses them: start, status, metrics, trace, and
// removal from a host.
package agent_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
