// Package api_test tests the objects of package v1alpha1: which of them Kubernetes and underlayctl refuse, and that
// other programs can use their types.
package api_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
