package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"
)

// probe is a request to /probe: which targets answer? The response is a list of true and false.
type probe struct {
	// Targets are such as "tcp 192.0.2.1:80". The protocol is tcp, udp or sctp.
	Targets []string
	// Timeout is how long to wait for answers. All targets are probed at once.
	Timeout time.Duration
}

func serveProbe(w http.ResponseWriter, r *http.Request) {
	var p probe
	if err := json.NewDecoder(r.Body).Decode(&p); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	answered := make([]bool, len(p.Targets))
	deadline := time.Now().Add(p.Timeout)
	var all sync.WaitGroup
	for i, target := range p.Targets {
		protocol, address, _ := strings.Cut(target, " ")
		all.Go(func() { answered[i] = answers(protocol, address, deadline) == nil })
	}
	all.Wait()
	_ = json.NewEncoder(w).Encode(answered)
}

func answers(protocol, address string, deadline time.Time) error {
	if protocol == "sctp" {
		return initiateSCTP(address, deadline)
	}
	c, err := (&net.Dialer{Deadline: deadline}).Dial(protocol, address)
	if err != nil {
		return err
	}
	defer c.Close()
	if protocol == "tcp" {
		return nil
	}
	if _, err := c.Write([]byte("?")); err != nil {
		return err
	}
	_ = c.SetReadDeadline(deadline)
	_, err = c.Read(make([]byte, 1))
	return err
}

// serveStream sends until the client, which only listens, closes the connection.
func serveStream(w http.ResponseWriter, _ *http.Request) {
	for http.NewResponseController(w).Flush() == nil {
		fmt.Fprintln(w, "more")
		time.Sleep(100 * time.Millisecond)
	}
}

// serveRelay sends what it receives from the URL in the query.
func serveRelay(w http.ResponseWriter, r *http.Request) {
	from, err := http.Get(r.URL.Query().Get("url"))
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadGateway)
		return
	}
	defer from.Body.Close()
	for buffer := make([]byte, 100); ; {
		n, err := from.Body.Read(buffer)
		_, _ = w.Write(buffer[:n])
		if err := errors.Join(err, http.NewResponseController(w).Flush()); err != nil {
			return
		}
	}
}

func serveUDP(name, address string) error {
	c, err := net.ListenPacket("udp", address)
	if err != nil {
		return err
	}
	for {
		_, from, err := c.ReadFrom(make([]byte, 1))
		if err != nil {
			return err
		}
		_, _ = c.WriteTo([]byte(greeting(name, from.String())), from)
	}
}
