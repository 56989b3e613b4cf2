// Command server is what the pods of tests run. At the ports 80 and 81, it answers HTTP and UDP with the name of the pod and the address of
// the client, and it answers SCTP. DNS on port 53 has the address 192.0.2.53 for every name. A request to /probe has it look which other
// servers it reaches. With arguments it is a client; see client.
package main

import (
	"flag"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"time"

	"golang.org/x/net/dns/dnsmessage"
)

func main() {
	var c client
	flag.DurationVar(&c.timeout, "timeout", 5*time.Second, "how long the client waits for answers")
	flag.IntVar(&c.port, "port", 0, "source port of the client for UDP (default: any)")
	address := flag.String("listen", "", "address of the server for HTTP and UDP (default: all)")
	flag.Parse()
	if flag.NArg() > 0 {
		c.print(flag.Args())
		return
	}
	name, err := os.Hostname()
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, greeting(name, r.RemoteAddr)) })
	http.HandleFunc("/probe", serveProbe)
	http.HandleFunc("/stream", serveStream)
	http.HandleFunc("/relay", serveRelay)
	for _, port := range []string{"80", "81"} {
		go func() { log.Fatal(serveUDP(name, net.JoinHostPort(*address, port))) }()
		go func() { log.Fatal(http.ListenAndServe(net.JoinHostPort(*address, port), nil)) }()
	}
	go func() { log.Fatal(serveSCTP("ip4:132", 80, 81)) }()
	go func() { log.Fatal(serveSCTP("ip6:132", 80, 81)) }()
	log.Fatal(serveDNS())
}

// greeting is the answer of the server with a name to a client, which is an address with a port.
func greeting(name, client string) string {
	host, _, _ := net.SplitHostPort(client)
	return fmt.Sprintln(name, host)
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
