package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"
)

// httpTimeout limits a request.
const httpTimeout = 10 * time.Second

// serve serves HTTP until ctx ends. Its error begins with the flag that has the address.
func serve(ctx context.Context, flag, network, address string, h http.Handler) error {
	l, err := net.Listen(network, address)
	if err != nil {
		return fmt.Errorf("%s: %w", flag, err)
	}
	server := &http.Server{Handler: h, ReadTimeout: httpTimeout, WriteTimeout: httpTimeout, IdleTimeout: 2 * time.Minute}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("%s: %w", flag, err)
	}
	return nil
}

// only serves one pattern.
func only(pattern string, h http.Handler) *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle(pattern, h)
	return mux
}

// probes serves /readyz, and /healthz, which does not depend on the API server: a restart would not bring that back.
func probes(ready func() error) http.Handler {
	mux := only("GET /healthz", http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if err := ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	return mux
}

// probe asks the controller at a socket, and returns the reason if the check of this name fails.
func probe(ctx context.Context, socket, name string) error {
	client := http.Client{Timeout: httpTimeout, Transport: &http.Transport{DisableKeepAlives: true,
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}}
	response, err := client.Get("http://controller/" + name)
	if err != nil {
		return fmt.Errorf("--probe-socket: %w", err)
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusOK {
		return nil
	}
	reason, _ := io.ReadAll(response.Body) // the status says enough
	return fmt.Errorf("%s: %s", response.Status, strings.TrimSpace(string(reason)))
}
