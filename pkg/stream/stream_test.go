package stream_test

import (
	"context"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/stream"
	"github.com/underlay-cni/underlay/pkg/stream/streamtest"
)

// words sends the name of the node and the words of its request, and fails at the word "fail".
const words stream.Method[string, string] = "words"

func sendWords(ctx context.Context, node datastore.NodeID, request string, send func(string) error) error {
	for _, word := range strings.Fields(strings.ReplaceAll(request, "node", string(node))) {
		switch word {
		case "fail":
			return errors.New("it has failed\nfür immer")
		case "stay":
			<-ctx.Done()
			return ctx.Err()
		}
		if err := send(word); err != nil {
			return err
		}
	}
	return nil
}

func newServer(t *testing.T) *streamtest.Server {
	s := streamtest.NewServer(t)
	stream.Handle(s.Server, words, sendWords)
	return s
}

func eventually(t *testing.T, what string, f func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !f(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("timed out:", what)
		}
	}
}

func waitForError(t *testing.T, c *stream.Client, want string) {
	t.Helper()
	eventually(t, want, func() bool { err := c.Err(); return err != nil && strings.Contains(err.Error(), want) })
}

func TestCall(t *testing.T) {
	t.Parallel()
	c := streamtest.Connect(t, "n1", newServer(t))
	for _, test := range []struct {
		method  stream.Method[string, string]
		request string
		want    []string
		err     string
	}{
		{words, "", nil, ""},
		{words, "a node b", []string{"a", "n1", "b"}, ""},
		{words, "fail", nil, "it has failed\nfür immer"},
		{words, "a fail b", []string{"a"}, "it has failed\nfür immer"},
		{words, strings.Repeat("a", 65<<10), nil, "request body too large"},
		{"other", "", nil, "404"},
	} {
		var got []string
		err := stream.Call(t.Context(), c, test.method, test.request, func(word string) error { got = append(got, word); return nil })
		if diff := cmp.Diff(test.want, got); diff != "" || (err == nil) != (test.err == "") || err != nil && !strings.Contains(err.Error(), test.err) {
			t.Errorf("%s %.20q: %v, want %q\n%s", test.method, test.request, err, test.err, diff)
		}
	}
	for _, c := range []*stream.Client{nil, streamtest.NewClient(t, "n2")} {
		if err := stream.Call(t.Context(), c, words, "", nil); !errors.Is(err, stream.ErrNoController) {
			t.Errorf("without a connection: %v", err)
		}
	}
}

// TestKeys: each side accepts only the keys that are published, and a node cannot give itself another name.
func TestKeys(t *testing.T) {
	t.Parallel()
	s := newServer(t)
	honest := streamtest.Connect(t, "n1", s)

	impostor := streamtest.NewClient(t, "n1")
	s.Keys.Store(datastore.NodeID("n2"), impostor.PublicKey())
	impostor.SetControllers([]datastore.Controller{s.Controller})
	waitForError(t, impostor, "the controller on host")
	if s.Agents() != 1 || honest.Err() != nil {
		t.Errorf("after an impostor: %d agents, and the honest one has %v", s.Agents(), honest.Err())
	}

	careful, other := streamtest.NewClient(t, "n3"), s.Controller
	s.Keys.Store(datastore.NodeID("n3"), careful.PublicKey())
	other.PublicKey = stream.NewKey("other").Public()
	careful.SetControllers([]datastore.Controller{other})
	waitForError(t, careful, "the ControllerSet does not have its key")

	s.Keys.Delete(datastore.NodeID("n1"))
	waitForError(t, honest, "no controller answers")
	eventually(t, "the end of all connections", func() bool { return s.Agents() == 0 })
}

// TestFollow: a call that breaks is an error, and goes on at the other controller.
func TestFollow(t *testing.T) {
	t.Parallel()
	first, second := newServer(t), newServer(t)
	c := streamtest.Connect(t, "n1", first)
	streamtest.Introduce(c, "n1", first, second)
	got, ended := make(chan string, 1), make(chan error, 100)
	go stream.Follow(t.Context(), c, words, func() string { return "node stay" }, func(word string) error { got <- word; return nil },
		func(err error) { ended <- err })
	<-got
	first.Stop()
	if err := <-ended; err == io.EOF {
		t.Error("a call that was cut off looks complete")
	}
	if word := <-got; word != "n1" || second.Agents() != 1 {
		t.Errorf("got %q, and the second controller has %d agents", word, second.Agents())
	}
}

// TestStale: an agent leaves a controller that is cut off from the API server, but only for a better one.
func TestStale(t *testing.T) {
	t.Parallel()
	first, second := newServer(t), newServer(t)
	c := streamtest.Connect(t, "n1", first)
	started, ended := make(chan string), make(chan error, 1)
	go func() {
		ended <- stream.Call(t.Context(), c, words, "a stay", func(word string) error { started <- word; return nil })
	}()
	<-started
	second.SetStale(errors.New("no API server"))
	waitForError(t, streamtest.Connect(t, "n2", second), "is out of date: no API server")
	streamtest.Introduce(c, "n1", first, second)
	first.SetStale(errors.New("no API server"))
	waitForError(t, c, "is out of date: no API server")
	for range 2 { // attempts
		<-c.Changed()
	}
	if len(ended) > 0 {
		t.Fatalf("the call has ended, although no controller is better: %v", <-ended)
	}
	second.SetStale(nil)
	eventually(t, "the move", func() bool { return c.Err() == nil && first.Agents() == 0 })
}

// TestStrangers: connections that prove no key are few, and short-lived, and keep out no agent with another address.
func TestStrangers(t *testing.T) {
	t.Parallel()
	s := newServer(t)
	closed := make(chan struct{}, 100)
	for range cap(closed) {
		conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}).Dial("tcp", s.Controller.Addresses[0].String())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		go func() { _, _ = io.Copy(io.Discard, conn); closed <- struct{}{} }()
	}
	began := time.Now()
	eventually(t, "the end of all but 32", func() bool { return len(closed) >= 68 })
	streamtest.Connect(t, "n1", s)
	if len(closed) != 68 && time.Since(began) < 5*time.Second {
		t.Errorf("%d connections were closed, want 68", len(closed))
	}
	eventually(t, "the end of all", func() bool { return len(closed) == cap(closed) })
}
