package api

import (
	"errors"
	"net"
	"path/filepath"
	"testing"
)

// TestAgentEnds: an agent that ends before it answers is the same as none, so that callers try again.
func TestAgentEnds(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(net.Listener){
		"before it accepts": func(l net.Listener) { l.Close() },
		"after that": func(l net.Listener) {
			c, err := l.Accept()
			if err != nil {
				t.Error(err)
				return
			}
			c.Close()
			l.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			l, err := net.Listen("unix", filepath.Join(dir, SocketName))
			if err != nil {
				t.Fatal(err)
			}
			c := NewClient(dir)
			defer c.Close()
			done := make(chan error)
			go func() {
				_, err := c.Status(t.Context())
				done <- err
			}()
			end(l)
			if err := <-done; !errors.Is(err, ErrNoAgent) {
				t.Errorf("got %v", err)
			}
		})
	}
}
