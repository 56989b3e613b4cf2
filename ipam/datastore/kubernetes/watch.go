package kubernetes

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// maxBatch is how many events are reported at once.
const maxBatch = 1000

// Watch implements datastore.Backend.
func (b *Backend) Watch(ctx context.Context, kind datastore.Kind, s datastore.Selector, after int64, f func([]datastore.Event, int64) error) error {
	for {
		began := time.Now()
		err := b.stream(ctx, kind, path(kind), fieldSelector(s), after, func(events []datastore.Event, revision int64) error {
			after = revision
			return f(events, revision)
		})
		// The API server ends each watch after 30 to 60 minutes.
		if !errors.Is(err, io.EOF) || time.Since(began) < time.Second {
			return err
		}
	}
}

// stream reports the events of one request to watch, and returns io.EOF when the server ended it.
func (b *Backend) stream(ctx context.Context, kind datastore.Kind, path, selector string, after int64, f func([]datastore.Event, int64) error) error {
	r := b.client.Get().AbsPath(path).Param("watch", "1").Param("allowWatchBookmarks", "1").
		Param("resourceVersion", strconv.FormatInt(after, 10)).Param("fieldSelector", selector)
	body, err := r.Stream(ctx)
	if err != nil {
		return watchError(ctx, err)
	}
	defer body.Close()
	lines := bufio.NewReader(body)
	var events []datastore.Event
	for {
		line, err := lines.ReadBytes('\n')
		if err != nil {
			return watchError(ctx, err)
		}
		var e struct {
			Type   string
			Object json.RawMessage
		}
		var r resource
		if err := json.Unmarshal(line, &e); err != nil {
			return watchError(ctx, err)
		}
		if e.Type == "ERROR" {
			var status metav1.Status
			_ = json.Unmarshal(e.Object, &status)
			return watchError(ctx, apierrors.FromObject(&status))
		}
		if err := json.Unmarshal(e.Object, &r); err != nil {
			return watchError(ctx, err)
		}
		o := r.object(kind)
		if e.Type != "BOOKMARK" {
			events = append(events, datastore.Event{Object: o, Deleted: e.Type == "DELETED"})
		}
		if lines.Buffered() > 0 && len(events) < maxBatch {
			continue
		}
		if err := f(events, o.Revision); err != nil {
			return err
		}
		events = nil
	}
}

func watchError(ctx context.Context, err error) error {
	var status apierrors.APIStatus
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case errors.As(err, &status) && status.Status().Code == http.StatusGone:
		return datastore.ErrCompacted
	case status != nil && !apierrors.IsTooManyRequests(err) && !apierrors.IsServiceUnavailable(err), errors.As(err, new(*json.UnmarshalTypeError)):
		return fmt.Errorf("%w: %w", datastore.ErrUnavailable, err)
	}
	return fmt.Errorf("%w: %w", datastore.ErrInterrupted, err)
}
