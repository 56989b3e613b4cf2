package kubernetes_test

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/util/sets"
	apirequest "k8s.io/apiserver/pkg/endpoints/request"
)

// proxy stands before the API server, as a load balancer does. It records the requests of agents and controllers, and can slow
// them down or pause.
type proxy struct {
	// writeDelay is added to each write, as a time.Duration.
	writeDelay atomic.Int64
	// paused is locked while no byte passes, not even an HTTP/2 ping.
	paused sync.RWMutex

	mu       sync.Mutex
	clients  map[string]string // by header Authorization
	requests []*request
	// needle is counted in all responses, if it is not empty.
	needle []byte
}

// request is one to the API server, with its response so far.
type request struct {
	*apirequest.RequestInfo
	client, fields string
	open           bool
	// needles is how many parts of the response had proxy.needle.
	needles int
}

func (r request) isWrite() bool { return r.Verb != "get" && r.Verb != "list" && r.Verb != "watch" }

func (r request) String() string {
	if !r.IsResourceRequest {
		return r.Verb + " " + r.Path
	}
	return strings.TrimSuffix(r.Verb+" "+r.Resource+"/"+r.Subresource, "/")
}

// summary counts requests by verb and resource.
func summary(requests []request) string {
	counts := make(map[string]int)
	for _, r := range requests {
		counts[r.String()]++
	}
	var parts []string
	for _, kind := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, fmt.Sprint(counts[kind], " ", kind))
	}
	return strings.Join(parts, ", ")
}

// only returns the requests that match.
func only(requests []request, match func(request) bool) []request {
	return slices.DeleteFunc(slices.Clone(requests), func(r request) bool { return !match(r) })
}

// insecure returns a transport for the API server, which has made its own certificate.
func insecure() *http.Transport {
	return &http.Transport{ForceAttemptHTTP2: true, DisableCompression: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
}

// newProxy serves at proxyAddress until the test ends.
func newProxy(t *testing.T) *proxy {
	p, quiet := &proxy{clients: make(map[string]string)}, log.New(io.Discard, "", 0)
	forward := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(&url.URL{Scheme: "https", Host: apiAddress})
			r.Out.Header.Del("Accept-Encoding") // the needle is not found in gzip
		},
		Transport: insecure(), ErrorLog: quiet, FlushInterval: -1,
		ErrorHandler: func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) },
	}
	l, err := net.Listen("tcp", proxyAddress)
	must(t, err)
	server := &httptest.Server{Listener: pausingListener{l, &p.paused}, EnableHTTP2: true,
		Config: &http.Server{Handler: p.record(forward), ErrorLog: quiet}}
	server.StartTLS()
	t.Cleanup(func() { server.Config.Close() })
	return p
}

func (p *proxy) record(next http.Handler) http.HandlerFunc {
	parser := apirequest.RequestInfoFactory{APIPrefixes: sets.NewString("api", "apis"), GrouplessAPIPrefixes: sets.NewString("api")}
	return func(w http.ResponseWriter, in *http.Request) {
		info, _ := parser.NewRequestInfo(in) // the API server refuses what cannot be parsed
		p.mu.Lock()
		r := &request{RequestInfo: info, client: p.clients[in.Header.Get("Authorization")], fields: in.URL.Query().Get("fieldSelector"), open: true}
		p.requests = append(p.requests, r)
		p.mu.Unlock()
		defer func() {
			p.mu.Lock()
			defer p.mu.Unlock()
			r.open = false
		}()
		if r.isWrite() {
			time.Sleep(time.Duration(p.writeDelay.Load()))
		}
		next.ServeHTTP(response{w, p, r}, in)
	}
}

// addClient gives the holder of a token a name.
func (p *proxy) addClient(name, token string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.clients["Bearer "+token] = name
}

// mark returns the place of the next request, for since.
func (p *proxy) mark() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.requests)
}

// since returns the requests from a mark on, of the clients whose names have a prefix.
func (p *proxy) since(mark int, prefix string) (out []request) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range p.requests[mark:] {
		if strings.HasPrefix(r.client, prefix) {
			out = append(out, *r)
		}
	}
	return out
}

// search begins to look for a text in all responses. Names of objects are plain text in JSON and in protobuf.
func (p *proxy) search(text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.needle = []byte(text)
	for _, r := range p.requests {
		r.needles = 0
	}
}

// found returns how many parts of responses to clients had the text of search. An event of a watch is one part, unless the
// API server sends several at once.
func (p *proxy) found(prefix string) (n int) {
	for _, r := range p.since(0, prefix) {
		n += r.needles
	}
	return n
}

// response looks for the needle.
type response struct {
	http.ResponseWriter
	proxy   *proxy
	request *request
}

func (w response) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w response) Write(b []byte) (int, error) {
	w.proxy.mu.Lock()
	if len(w.proxy.needle) > 0 && bytes.Contains(b, w.proxy.needle) {
		w.request.needles++
	}
	w.proxy.mu.Unlock()
	return w.ResponseWriter.Write(b)
}

// pausingListener has connections that neither read nor write while a lock is held, like those of a stopped process.
type pausingListener struct {
	net.Listener
	paused *sync.RWMutex
}

func (l pausingListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return pausingConn{c, l.paused}, err
}

type pausingConn struct {
	net.Conn
	paused *sync.RWMutex
}

func (c pausingConn) wait() {
	c.paused.RLock()
	defer c.paused.RUnlock()
}

func (c pausingConn) Read(b []byte) (int, error) {
	defer c.wait()
	return c.Conn.Read(b)
}

func (c pausingConn) Write(b []byte) (int, error) {
	c.wait()
	return c.Conn.Write(b)
}
