// Package macvlan_test tests containers on the link of their host: modes, host access, routes, announcements and
// conflict detection.
package macvlan_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
