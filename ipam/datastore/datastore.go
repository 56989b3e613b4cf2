// Package datastore keeps what the nodes of a cluster share: the objects of package v1alpha1, in etcd or as custom
// resources of Kubernetes.
//
//   - Each change is a compare-and-swap of one object at its revision. If the response is lost, the
//     error is ErrOutcomeUnknown: the change may have been made, or be made later.
//   - Get and List are linearizable. Watches and Cache may return old versions.
//   - An object that cannot be decoded is reported as an InvalidObject, never as missing.
//   - What can be decided from one object is not checked here. The API server refuses it, or package admission.
//
// The backends are in etcd and kubernetes. Package datastoretest has an in-memory one, and the tests that all of
// them must pass. Package block implements the transfer of blocks between nodes.
package datastore

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
)

var (
	// ErrNotFound is returned for an object that does not exist.
	ErrNotFound = errors.New("not found")
	// ErrExists is returned by Create if an object of that name exists.
	ErrExists = errors.New("already exists")
	// ErrConflict is returned by Update and Delete if the object has changed since it was read. This
	// request has no effect, not even later.
	ErrConflict = errors.New("the object has changed since it was read")
	// ErrGone is returned by Update and Delete if the object was deleted. It matches both ErrConflict and
	// ErrNotFound.
	ErrGone = fmt.Errorf("%w: %w", ErrConflict, ErrNotFound)
	// ErrOutcomeUnknown is returned if a change was sent and the response was lost.
	ErrOutcomeUnknown = errors.New("no response: the change may have been made")
	// ErrCompacted is returned by Watch if the changes since the start revision are no longer available: list again.
	ErrCompacted = errors.New("the revision has been compacted")
	// ErrUnavailable is returned while the datastore cannot be reached. The request has no effect.
	ErrUnavailable = errors.New("the datastore is unavailable")
	// ErrInterrupted is returned by Watch if only the connection has failed: watch again from the last revision. It
	// matches ErrUnavailable. The client of etcd does that by itself.
	ErrInterrupted = fmt.Errorf("%w", ErrUnavailable)
	// ErrForbidden is returned if this client may not make a change.
	ErrForbidden = errors.New("not permitted")
	// ErrSessionExists is returned by OpenSession while another process holds the session.
	ErrSessionExists = errors.New("another process holds the session")
	// ErrSessionLost is the cause of the context of a Session that ended without Close.
	ErrSessionLost = errors.New("the session has expired")
)

// Kind of an object.
type Kind string

// The kinds of package v1alpha1.
const (
	PoolKind      Kind = "IPPool"
	NetworkKind   Kind = "Network"
	BlockKind     Kind = "IPBlock"
	NodeKind      Kind = "NodeEndpoint"
	NodeStateKind Kind = "NodeState"
	BGPKind       Kind = "BGPConfiguration"

	ServiceAddressKind Kind = "ServiceAddressSet"
	ControllerKind     Kind = "ControllerSet"
)

// Kinds returns all kinds, each before those that refer to it.
func Kinds() []Kind {
	return []Kind{PoolKind, NetworkKind, BGPKind, ServiceAddressKind, ControllerKind, NodeKind, NodeStateKind, BlockKind}
}

// Resource returns the name of the kind in paths and keys, such as "ippools".
func (k Kind) Resource() string { return strings.ToLower(string(k)) + "s" }

// Meta identifies one version of an object.
type Meta struct {
	// Name is unique within a kind.
	Name string `json:"name"`
	// UID distinguishes an object from an earlier one of the same name. Set by the datastore.
	UID string `json:"uid,omitempty"`
	// Revision of the last change; 0 for an object that is not in the datastore. Revisions increase with each
	// change of any object of the datastore.
	Revision int64 `json:"revision,omitempty"`
	// Created orders objects of a kind by their age: smaller is older. If it is equal, the UID decides.
	Created int64 `json:"created,omitempty"`
	// Generation counts the changes of the specification, and the request to delete the object. It begins at 1.
	Generation int64 `json:"generation,omitempty"`
	// Deleting: deletion was requested. The object is deleted when nothing uses it.
	Deleting bool `json:"deleting,omitempty"`
}

func (m Meta) meta() Meta { return m }

// List has the objects that matched a selector at one moment, sorted by name.
type List struct {
	Objects []Object
	// Revision of the datastore at that moment. A watch can start from it.
	Revision int64
}

// Event is one change. If an object was deleted, or no longer matches the selector, Deleted is set, and Object has
// the last Meta.
type Event struct {
	Object
	Deleted bool
}

// Backend is a database that stores objects.
type Backend interface {
	// Get reads one object. If it does not exist, the error is ErrNotFound.
	Get(ctx context.Context, kind Kind, name string) (Object, error)
	// List reads all selected objects, in pages if there are many.
	List(ctx context.Context, kind Kind, s Selector) (List, error)
	// Create creates an object without a status, and returns it with its Meta. The error is ErrExists if the object exists.
	Create(ctx context.Context, o Object) (Object, error)
	// Update replaces the specification of an object, and its labels and annotations unless they are nil. It requests the
	// deletion if Deleting is set. The error is ErrConflict unless the object is still at o.UID and o.Revision.
	Update(ctx context.Context, o Object) (Object, error)
	// UpdateStatus replaces the status of an object and nothing else, under the same condition.
	UpdateStatus(ctx context.Context, o Object) (Object, error)
	// Delete deletes an object. The error is ErrConflict unless it is still at o.UID and o.Revision.
	Delete(ctx context.Context, o Object) error
	// Watch calls f with all changes after a revision, in order, until ctx ends, f returns an error, or the
	// connection breaks. It returns the cause. revision is the value for after in the next Watch; f is also called
	// without events, to report a new revision.
	Watch(ctx context.Context, kind Kind, s Selector, after int64, f func(events []Event, revision int64) error) error
	// OpenSession acquires a lock that one process of the cluster can hold: NodeID.Session, or "leader". The lock is
	// released when the session is closed, or if its holder does not respond for ttl. holder describes this process. If
	// another process holds the lock, OpenSession returns ErrSessionExists, unless takeOver(its holder) is true; then
	// the other session ends. It may take ttl, as Challenge does. When ctx ends, this process no longer responds, as if
	// it had died.
	OpenSession(ctx context.Context, name, holder string, ttl time.Duration, takeOver func(holder string) bool) (Session, error)
	// Holder returns the holder of a session; "" if there is none. That of a node may have died: see Challenge.
	Holder(ctx context.Context, name string) (string, error)
	// Challenge ends the session of a node unless its holder responds, which may take the ttl of the session. On
	// Kubernetes nothing else ends the session of a dead agent. In etcd it expires, and Challenge does nothing.
	Challenge(ctx context.Context, node NodeID) error
	// Sessions returns the holders of the sessions whose names begin with prefix, by name. It is for display only: it reads
	// all sessions, and on Kubernetes it has that of a dead agent for some minutes.
	Sessions(ctx context.Context, prefix string) (map[string]string, error)
	Close() error
}

// SessionTTL is how long an agent or a controller that was cut off keeps its sessions at least.
const SessionTTL = 15 * time.Second

// NodeSessions is the prefix of the sessions of nodes.
const NodeSessions = "node/"

// Session returns the name of the session that the agent of the node holds.
func (n NodeID) Session() string { return NodeSessions + string(n) }

// Session is a lock that this process holds.
type Session interface {
	// Context returns a context that ends with the session. The cause is ErrSessionLost, unless Close was called.
	Context() context.Context
	// Err is not nil while a session that has not ended is in doubt: the datastore cannot be reached, and another process
	// may have the lock by now. The holder must not act meanwhile.
	Err() error
	// Close releases the lock.
	Close(ctx context.Context) error
}

// InvalidObject is an object that cannot be decoded, because a newer version or a user has written it.
type InvalidObject struct {
	Object
	Err error
}

func (e *InvalidObject) Error() string { return fmt.Sprintf("%s %q: %v", e.Kind, e.Name, e.Err) }
func (e *InvalidObject) Unwrap() error { return e.Err }
