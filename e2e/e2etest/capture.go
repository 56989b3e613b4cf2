package e2etest

import (
	"context"
	"testing"

	"github.com/underlay-cni/underlay/e2e/lab"
)

// CaptureH2 captures the frames that the other host sends and receives.
func CaptureH2(t *testing.T, b *LAN) *lab.Capture {
	t.Helper()
	c, err := b.H2.Capture(t.Context(), lab.Parent)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// WaitFrame waits for a frame with the text that Frame.String returns.
func WaitFrame(t *testing.T, c *lab.Capture, want string) lab.Frame {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), Soon)
	defer cancel()
	f, err := c.Wait(ctx, func(f lab.Frame) bool { return f.String() == want })
	if err != nil {
		t.Fatalf("%q: %v", want, err)
	}
	return f
}
