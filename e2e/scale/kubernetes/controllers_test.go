package kubernetes_test

import "testing"

// controllerMemory: a controller stays under 1 GiB.
func (c *cluster) controllerMemory(t *testing.T) {
	for _, r := range c.controllers {
		report(t, r.Name+": CPU since its start, s", cpu(t, r.Process).Seconds())
		atMost(t, r.Name+": peak RSS, MiB", peakMemory(t, r.Process), 1024)
	}
}
