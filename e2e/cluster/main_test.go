// Package cluster_test tests several hosts that share pools through a datastore, also while it fails.
package cluster_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
