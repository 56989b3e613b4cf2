// Package kubetest has helpers for tests of what uses package kube.
package kubetest

import (
	"log/slog"
	"testing"

	"k8s.io/client-go/rest"

	"github.com/underlay-cni/underlay/pkg/agent/kube"
)

// New returns a client of node n1 whose informers do not run.
func New(t testing.TB) *kube.Client {
	t.Helper()
	c, err := kube.New(new(rest.Config), "n1", slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	return c
}
