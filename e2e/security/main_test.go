// Package security_test tests the claims of SECURITY.md about files, sockets, forged frames and hostile nodes; those
// about guard are in e2e/guard.
package security_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
