package bgp

import (
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"sync"

	"github.com/osrg/gobgp/v4/pkg/packet/bgp"
)

// sessionLog is the log of gobgp. Its API does not say why a session is not established, so this is taken from what it logs. Errors that
// concern no session go to the log of the agent.
type sessionLog struct {
	log *slog.Logger
	// failed is called with the reason why a session is not established, whenever gobgp has tried.
	failed func(router netip.Addr, reason reason)
}

func (l *sessionLog) logger() *slog.Logger { return slog.New(logHandler{sessionLog: l}) }

// logHandler is the slog.Handler of a router; of the server if that is "".
type logHandler struct {
	*sessionLog
	router string
}

// Enabled implements slog.Handler: failed attempts to connect are logged at the level debug.
func (h logHandler) Enabled(context.Context, slog.Level) bool { return true }

// WithGroup implements slog.Handler.
func (h logHandler) WithGroup(string) slog.Handler { return h }

// WithAttrs implements slog.Handler.
func (h logHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	for _, a := range attrs {
		if a.Key == "Key" {
			h.router = a.Value.String()
		}
	}
	return h
}

// Handle implements slog.Handler.
func (h logHandler) Handle(_ context.Context, r slog.Record) error {
	text := func(key string) string { return attr(r, key).String() }
	number := func(key string) int { return int(attr(r, key).Int64()) }
	var why reason
	switch r.Message {
	case "failed to connect":
		why.text = text("Error")
	case "outgoing connection IO error":
		why.closed = true
	case "received notification":
		why.received, why.code, why.subcode = true, number("Code"), number("Subcode")
		if why.isShutdown() {
			why.text = text("Communicated-Reason")
		}
	case "sent notification":
		why.code, why.subcode = number("Code"), number("Subcode")
	case "Peer Down":
		if !strings.HasSuffix(text("Reason"), "-failed") {
			return nil // logged before
		}
		why.text = "the connection was lost"
	default:
		if r.Level >= slog.LevelError {
			return h.log.Handler().Handle(context.Background(), r)
		}
		return nil
	}
	if a, err := netip.ParseAddr(h.router); err == nil {
		h.failed(a, why)
	}
	return nil
}

// attr returns an attribute of a record.
func attr(r slog.Record, key string) (v slog.Value) {
	r.Attrs(func(a slog.Attr) bool {
		if a.Key == key {
			v = a.Value.Resolve()
		}
		return a.Key != key
	})
	return v
}

// reason why a session is not established.
type reason struct {
	// code and subcode of a NOTIFICATION (RFC 4271, section 4.5), which the router has sent if received is set.
	received      bool
	code, subcode int
	// closed: the router has closed the connection without a NOTIFICATION.
	closed bool
	// text of another error.
	text string
}

// isTimeout reports whether the router has not answered.
func (r reason) isTimeout() bool { return strings.Contains(r.text, "timeout") }

// isShutdown reports whether an administrator has shut the session down.
func (r reason) isShutdown() bool {
	return r.code == bgp.BGP_ERROR_CEASE && r.subcode == bgp.BGP_ERROR_SUB_ADMINISTRATIVE_SHUTDOWN
}

// explain returns the reason and the fix as text. answers says whether the router responds to ARP or neighbour discovery.
func (r reason) explain(as uint32, p peer, answers bool) string {
	const open, hold, cease = bgp.BGP_ERROR_OPEN_MESSAGE_ERROR, bgp.BGP_ERROR_HOLD_TIMER_EXPIRED, bgp.BGP_ERROR_CEASE
	switch {
	case r.closed:
		return "the router closes the connection; add this node there as a neighbor"
	case r.received && r.code == open && r.subcode == bgp.BGP_ERROR_SUB_BAD_PEER_AS:
		return fmt.Sprintf(`the router expects another AS number than %d; change "localASN" of the BGPConfiguration or the remote AS of this node on the router`, as)
	case r.code == open && r.subcode == bgp.BGP_ERROR_SUB_BAD_PEER_AS:
		return fmt.Sprintf(`the router has another AS number than %d; correct "peerASN" of the router in the BGPConfiguration`, p.AS)
	case r.code == open && r.subcode == bgp.BGP_ERROR_SUB_BAD_BGP_IDENTIFIER:
		return "the router has the same router ID as this node; change that of the router"
	case r.received && r.code == cease && r.subcode == bgp.BGP_ERROR_SUB_CONNECTION_REJECTED,
		// gobgp reports any NOTIFICATION instead of an OPEN as an unexpected message.
		!r.received && r.code == bgp.BGP_ERROR_FSM_ERROR && r.subcode == bgp.BGP_ERROR_SUB_RECEIVE_UNEXPECTED_MESSAGE_IN_OPENSENT_STATE:
		return "the router rejects the connection; add this node there as a neighbor"
	case r.received && r.isShutdown():
		return strings.TrimSuffix("the session is shut down on the router: "+r.text, ": ")
	case r.received && r.code == hold:
		return "no packets of this node arrived at the router for the hold time; check the link to it"
	case r.received && r.code == cease && r.subcode == bgp.BGP_ERROR_SUB_BFD_DOWN:
		return "the router has ended the session, because its BFD session to this node is down; check the link to it"
	case r.code == hold:
		return "no packets of the router arrived for the hold time; check the link to it"
	case r.code == cease && r.subcode == bgp.BGP_ERROR_SUB_BFD_DOWN:
		return "no BFD packets of the router arrive; check the link to it"
	case r.code != 0:
		by := "this node"
		if r.received {
			by = "the router"
		}
		return fmt.Sprintf("%s has ended the session: %s", by, bgp.NewNotificationErrorCode(uint8(r.code), uint8(r.subcode)))
	case strings.Contains(r.text, "connection refused"):
		return "nothing listens on TCP port 179 of the router; start BGP there"
	case !r.isTimeout():
		return r.text
	case p.OnLink && !answers:
		return "the router does not answer ARP or neighbour discovery; check whether it is up, and the link to it"
	case p.Password != "":
		return `the router is up, but does not answer on TCP port 179; check whether it has the password of "passwordSecretRef"`
	}
	return `the router is up, but does not answer on TCP port 179; if it has a password for this node, set "passwordSecretRef"`
}

// problems has the last reason of each router without a session.
type problems struct {
	mu  sync.Mutex
	all map[netip.Addr]string
}

// set returns whether the reason is a new one; "" deletes it.
func (p *problems) set(router netip.Addr, text string) (changed bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	changed = p.all[router] != text
	if p.all == nil {
		p.all = make(map[netip.Addr]string)
	}
	if p.all[router] = text; text == "" {
		delete(p.all, router)
	}
	return changed
}

func (p *problems) get(router netip.Addr) string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.all[router]
}
