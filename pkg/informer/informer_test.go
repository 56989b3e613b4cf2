package informer_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"

	"github.com/underlay-cni/underlay/pkg/informer"
)

// TestRequests plays an API server, request by request: a resource is missing until its CRD is created, and then the connection
// breaks twice. The informer does not poll, and lists the objects once.
func TestRequests(t *testing.T) {
	t.Parallel()
	const list = `{"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": "%d"}, "items": []}`
	const event = `{"type": "ADDED", "object": {"apiVersion": "v1", "kind": "Any", "metadata": {"name": "a", "resourceVersion": "%d"}}}` + "\n"
	type step struct {
		want, body string
		// abort resets the stream after the body. Without either, the resource is not found.
		abort bool
	}
	steps, done := make(chan step, 7), make(chan struct{})
	for _, s := range []step{
		{want: "list things"},
		{want: "list customresourcedefinitions", body: fmt.Sprintf(list, 1)},
		{want: "watch customresourcedefinitions from 1", body: fmt.Sprintf(event, 2)},
		{want: "list things", body: fmt.Sprintf(list, 3)},
		{want: "watch things from 3", body: fmt.Sprintf(event, 4), abort: true},
		{want: "watch things from 4", abort: true},
		{want: "watch things from 4"},
	} {
		steps <- s
	}
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		q, got := r.URL.Query(), "list "+path.Base(r.URL.Path)
		if q.Has("sendInitialEvents") {
			w.WriteHeader(http.StatusBadRequest) // as Kubernetes 1.33
			return
		}
		if q.Has("watch") {
			got = fmt.Sprint("watch ", path.Base(r.URL.Path), " from ", q.Get("resourceVersion"), q.Get("timeoutSeconds"))
		}
		s := <-steps
		if got != s.want {
			t.Errorf("%s, want %s", got, s.want)
		}
		w.Header().Set("Content-Type", "application/json")
		switch {
		case len(steps) == 0:
			close(done)
			<-r.Context().Done()
		case s.body != "":
			fmt.Fprint(w, s.body)
			w.(http.Flusher).Flush()
		case !s.abort:
			w.WriteHeader(http.StatusNotFound)
		}
		if s.abort {
			panic(http.ErrAbortHandler)
		}
	}))
	server.EnableHTTP2 = true
	server.StartTLS()
	t.Cleanup(server.Close)
	client, err := dynamic.NewForConfigAndClient(&rest.Config{Host: server.URL}, server.Client())
	if err != nil {
		t.Fatal(err)
	}
	go informer.NewCustom(client, schema.GroupVersionResource{Group: "example.com", Version: "v1", Resource: "things"}, nil).RunWithContext(t.Context())
	select {
	case <-done:
	case <-time.After(time.Minute):
		t.Errorf("%d requests are missing", len(steps))
	}
}
