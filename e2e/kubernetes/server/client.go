package main

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"
)

// client asks servers. A target is a URL with the scheme http, https or udp, or a name to look up.
type client struct {
	timeout time.Duration
	port    int // source port for UDP; 0 for any
}

// print asks all targets at once. It prints a line for each: the target, and the answer or "error:" and the reason.
func (c client) print(targets []string) {
	lines := make([]string, len(targets))
	var all sync.WaitGroup
	for i, target := range targets {
		all.Go(func() {
			answer, err := c.ask(target)
			if err != nil {
				answer = "error: " + err.Error()
			}
			lines[i] = target + " " + strings.TrimSpace(answer)
		})
	}
	all.Wait()
	fmt.Println(strings.Join(lines, "\n"))
}

func (c client) ask(target string) (string, error) {
	if address, ok := strings.CutPrefix(target, "udp://"); ok {
		return c.askUDP(address)
	}
	if !strings.Contains(target, "://") {
		addresses, err := net.LookupHost(target)
		return fmt.Sprint(addresses), err
	}
	// The certificate of the API server does not matter here.
	web := http.Client{Timeout: c.timeout, Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
	r, err := web.Get(target)
	if err != nil {
		return "", err
	}
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	return string(text), err
}

// askUDP repeats its question, since a packet that passes only at the second attempt counts, too.
func (c client) askUDP(address string) (string, error) {
	dialer := net.Dialer{LocalAddr: &net.UDPAddr{Port: c.port}}
	if c.port != 0 { // all targets share it
		dialer.Control = func(_, _ string, raw syscall.RawConn) (err error) {
			controlErr := raw.Control(func(fd uintptr) { err = syscall.SetsockoptInt(int(fd), syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1) })
			return errors.Join(controlErr, err)
		}
	}
	conn, err := dialer.Dial("udp", address)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	const attempts = 4
	answer := make([]byte, 1500)
	for attempt := 1; ; attempt++ {
		if _, err := conn.Write([]byte("?")); err != nil {
			return "", err
		}
		_ = conn.SetReadDeadline(time.Now().Add(c.timeout / attempts))
		if n, err := conn.Read(answer); attempt == attempts || !errors.Is(err, os.ErrDeadlineExceeded) {
			return string(answer[:n]), err
		}
	}
}
