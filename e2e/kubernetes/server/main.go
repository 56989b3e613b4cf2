// Command server is what the pods of tests run: HTTP on the ports 80 and 81, which answers with the name of the pod and the address of
// the client, UDP and SCTP on the same ports, and DNS on port 53, which has the address 192.0.2.53 for every name. A request to /probe has
// it look which other servers it reaches. With URLs as arguments it is a client, which prints each answer on a line; an argument without a
// scheme is a name to look up.
package main

import (
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

func main() {
	if len(os.Args) > 1 {
		for _, arg := range os.Args[1:] {
			fmt.Println(arg, strings.TrimSpace(get(arg)))
		}
		return
	}
	name, err := os.Hostname()
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		host, _, _ := net.SplitHostPort(r.RemoteAddr)
		fmt.Fprintln(w, name, host)
	})
	http.HandleFunc("/probe", serveProbe)
	http.HandleFunc("/stream", serveStream)
	http.HandleFunc("/relay", serveRelay)
	go func() { log.Fatal(serveDNS()) }()
	go func() { log.Fatal(serveSCTP("ip4:132", 80, 81)) }()
	go func() { log.Fatal(serveSCTP("ip6:132", 80, 81)) }()
	go func() { log.Fatal(serveUDP(":80")) }()
	go func() { log.Fatal(serveUDP(":81")) }()
	go func() { log.Fatal(http.ListenAndServe(":81", nil)) }()
	log.Fatal(http.ListenAndServe(":80", nil))
}

func get(arg string) string {
	if !strings.Contains(arg, "://") {
		addresses, err := net.LookupHost(arg)
		return fmt.Sprint(addresses, err)
	}
	// The certificate of the API server does not matter here.
	client := http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}
	r, err := client.Get(arg)
	if err != nil {
		return err.Error()
	}
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

func serveDNS() error {
	c, err := net.ListenPacket("udp", ":53")
	if err != nil {
		return err
	}
	for {
		query := make([]byte, 512)
		n, from, err := c.ReadFrom(query)
		if err != nil {
			return err
		}
		var m dnsmessage.Message
		if m.Unpack(query[:n]) != nil || len(m.Questions) == 0 {
			continue
		}
		m.Response = true
		if q := m.Questions[0]; q.Type == dnsmessage.TypeA {
			m.Answers = []dnsmessage.Resource{{
				Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class, TTL: 1}, Body: &dnsmessage.AResource{A: [4]byte{192, 0, 2, 53}},
			}}
		}
		if answer, err := m.Pack(); err == nil {
			_, _ = c.WriteTo(answer, from)
		}
	}
}
