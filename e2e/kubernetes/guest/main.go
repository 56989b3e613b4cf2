// Command guest is the only process of the virtual machines of tests. It gives eth0 the addresses in its arguments, such as
// 192.0.2.7/24, and serves TCP at the ports 80 and 81. A client sends a line with an address and a port. The guest connects there, and
// then relays in both directions. It sends nothing on a connection that is idle.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

func main() {
	if err := configure(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
	for _, port := range []string{":80", ":81"} {
		l, err := (&net.ListenConfig{KeepAlive: -1}).Listen(context.Background(), "tcp", port)
		if err != nil {
			log.Fatal(err)
		}
		go serve(l)
	}
	fmt.Println("the guest serves")
	select {}
}

func configure(addresses []string) error {
	modules, _ := filepath.Glob("/modules/*")
	for _, file := range modules {
		module, err := os.ReadFile(file)
		if err == nil {
			err = unix.InitModule(module, "")
		}
		if err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	eth0, err := netlink.LinkByName("eth0")
	if err != nil {
		return err
	}
	for _, text := range addresses {
		a, err := netlink.ParseAddr(text)
		if err != nil {
			return err
		}
		a.Flags = unix.IFA_F_NODAD
		if err := netlink.AddrAdd(eth0, a); err != nil {
			return err
		}
	}
	lo := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Name: "lo"}} // without ::1, package net listens only for IPv4
	return errors.Join(netlink.LinkSetUp(lo), netlink.LinkSetUp(eth0))
}

func serve(l net.Listener) {
	for {
		c, err := l.Accept()
		if err != nil {
			log.Fatal(err)
		}
		go relay(c)
	}
}

func relay(client net.Conn) {
	defer client.Close()
	from := bufio.NewReader(client)
	address, err := from.ReadString('\n')
	if err != nil {
		return
	}
	server, err := (&net.Dialer{KeepAlive: -1}).Dial("tcp", strings.TrimSpace(address))
	if err != nil {
		return
	}
	defer server.Close()
	go io.Copy(client, server)
	_, _ = io.Copy(server, from)
}
