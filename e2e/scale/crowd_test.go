package scale

import (
	"context"
	"testing"
	"time"
)

// TestCrowd: agents that start at the same time all get an address, from a large pool and
// from one with little more than one address for each.
func TestCrowd(t *testing.T) {
	tests := []struct {
		name, pool string
		agents     int
	}{
		{"plenty", `ipv4: {ranges: [{subnet: 10.0.0.0/16}]}`, 100},
		// Little more than one address for each node.
		{"scarce", `ipv4: {ranges: [{subnet: 10.0.0.0/23, start: 10.0.0.10, end: 10.0.1.63}]}`, 300},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
			defer cancel()
			server, err := Serve(ctx, t.TempDir())
			if err != nil {
				t.Fatalf("%v; apt-get install etcd-server", err)
			}
			defer server.Stop()
			if _, err := CreatePool(ctx, server.Endpoint, "a", tt.pool); err != nil {
				t.Fatal(err)
			}
			c, err := New(server.Endpoint, t.TempDir(), "a", tt.agents)
			if err != nil {
				t.Fatal(err)
			}
			before, err := server.Load()
			if err != nil {
				t.Fatal(err)
			}
			took, err := c.Start(ctx)
			if err != nil || len(took) != tt.agents {
				t.Errorf("%d of %d have an address: %v", len(took), tt.agents, err)
			}
			after, err := server.Load()
			if err != nil {
				t.Fatal(err)
			}
			// Each agent needs about ten requests to register and some more to claim a
			// block, and retries on a slow machine.
			each := after.Since(before).All() * after.At.Sub(before.At).Seconds() / float64(tt.agents)
			if limit := map[string]float64{"plenty": 100, "scarce": 200}[tt.name]; each > limit {
				t.Errorf("%.0f requests for each agent", each)
			}
			t.Logf("the last after %.1f s, %.0f requests each", took[len(took)-1].Seconds(), each)
			if err := c.Stop(); err != nil {
				t.Error(err)
			}
		})
	}
}
