// Package cni_test tests the CNI protocol for our plugins: the verbs, versions, invalid input, failed calls, and IPAM
// plugins.
package cni_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
