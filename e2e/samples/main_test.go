// Package samples_test tests that the sample configurations and the JSON examples of the documents work.
package samples_test

import (
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

func TestMain(m *testing.M) { e2etest.Main(m) }
