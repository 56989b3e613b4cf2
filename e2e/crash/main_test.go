// Package crash_test tests that killed plugins, dead containers and lost ledgers leave nothing behind.
package crash_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
