package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/ipam"
)

const (
	// Socket is the agent's socket for plugins, in the run directory. Each connection has one Request and one Response, a line
	// of JSON each. A connection without a request says that the ledger has changed.
	Socket = "plugins.sock"

	// claimTimeout is how long an ADD waits for an unavailable agent or datastore.
	claimTimeout = 20 * time.Second
	// fallbackTimeout is how long an ADD waits for the agent if the node has an address; see ipam.AskAgentError.Fallback.
	fallbackTimeout = 2 * time.Second
	// earlierTimeout is how long an ADD waits until an earlier container of its owner ends. It is more than the default grace period of
	// Kubernetes, 30 s, and less than the time limit of a plugin. earlierInterval is the pause between two attempts. collectInterval is
	// the pause between two searches for leaked attachments.
	earlierTimeout  = 35 * time.Second
	earlierInterval = 200 * time.Millisecond
	collectInterval = 5 * time.Second
	// readyTimeout is how long an ADD waits until the agent has connected the node to a network, has written policies, or has
	// counted the addresses of a namespace.
	readyTimeout = 5 * time.Second
	// retryInterval is the pause after another ADD has taken the address that the agent has claimed.
	retryInterval = 20 * time.Millisecond
	// dialInterval is the pause between two attempts to connect to the agent.
	dialInterval = 100 * time.Millisecond
)

// Request to the agent. Exactly one field is set.
type Request struct {
	Claim *Claim `json:"claim,omitempty"`
	// Count asks for Response.Count.
	Count *Count `json:"count,omitempty"`
	// ChoosePool asks for Response.Choice, PodNetworks for Response.Networks, and Owner for Response.Owner.
	ChoosePool  *Pod       `json:"choosePool,omitempty"`
	PodNetworks *Pod       `json:"podNetworks,omitempty"`
	Owner       *Interface `json:"owner,omitempty"`
	// Lease asks for Response.Lease.
	Lease *LeaseRequest `json:"lease,omitempty"`
	// WaitNetwork is answered when the ledger says that the network is ready.
	WaitNetwork *NetworkWait `json:"waitNetwork,omitempty"`
	// WaitPolicies is the index of a guarded container's host end. It is answered when the container has its network policies.
	WaitPolicies int `json:"waitPolicies,omitempty"`
	// WaitStatus is answered when the pod has its annotation network-status.
	WaitStatus *Pod `json:"waitStatus,omitempty"`
}

// Pod is the Kubernetes pod that a request is about.
type Pod struct {
	// Name is namespace/name. UID distinguishes the pod from an earlier one of this name; "" takes any.
	Name string `json:"name"`
	UID  string `json:"uid,omitempty"`
	// Pool is that of the network; only for ChoosePool.
	Pool string `json:"pool,omitempty"`
}

// Claim asks the agent to claim a block with a free address for each range set of a cluster pool.
type Claim struct {
	// Pool is the name of the pool.
	Pool string `json:"pool"`
	// Addresses that were explicitly requested.
	Addresses []netip.Addr `json:"addresses,omitempty"`
	// Pod that the claim is for, namespace/name, if that is not the Owner. It gets the event about a failure.
	Pod string `json:"pod,omitempty"`
	// Owner of the container.
	Owner string `json:"owner,omitempty"`
	// Reservation has Kind and Interface, and for a virtual machine Instance, if the addresses are to be reserved for Owner.
	Reservation ipam.Reservation `json:"reservation,omitzero"`
	// Standby is that of ipam.Machine.
	Standby bool `json:"standby,omitempty"`
	// Network and MACPrefix are what the MAC of a new reservation is derived from. Without MACPrefix it has none.
	Network   string `json:"network,omitempty"`
	MACPrefix string `json:"macPrefix,omitempty"`
	// Fallback is that of ipam.AskAgentError.
	Fallback bool `json:"fallback,omitempty"`
}

// Count asks for ipam.AllocateRequest.UsedElsewhere, before a pod gets addresses of a cluster pool.
type Count struct {
	// Pool is the name of the pool.
	Pool string `json:"pool"`
	ipam.Applicant
}

// Choice is the cluster pool from which a Kubernetes pod gets its address in a network: that of the network, unless an annotation names
// another one.
type Choice struct {
	Pool string `json:"pool,omitempty"`
	// Network is the Network object of a routed pool that an annotation names; else "".
	Network string `json:"network,omitempty"`
}

// Response of the agent. Error is empty on success.
type Response struct {
	Choice   Choice       `json:"choice,omitzero"`
	Networks []PodNetwork `json:"networks,omitempty"`
	Count    int          `json:"count,omitempty"`
	Lease    *ipam.Lease  `json:"lease,omitempty"`
	Owner    Owner        `json:"owner,omitzero"`
	Error    string       `json:"error,omitempty"`
	// Code is the CNI error code.
	Code uint `json:"code,omitempty"`
}

// AgentError is an error in the agent's response.
type AgentError struct {
	Msg  string
	Code uint
}

func (e *AgentError) Error() string { return e.Msg }

// CNICode returns the CNI error code.
func (e *AgentError) CNICode() uint { return e.Code }

// ChoosePool asks the agent for the pool of a pod, namespace/name. own is the pool of the network.
func (c *Client) ChoosePool(ctx context.Context, pod, uid, own string) (Choice, error) {
	r, err := c.ask(ctx, Request{ChoosePool: &Pod{Name: pod, UID: uid, Pool: own}})
	return r.Choice, err
}

// ask sends a request without whose answer an ADD cannot begin. If no agent answers, the runtime is to try again later.
func (c *Client) ask(ctx context.Context, q Request) (Response, error) {
	ctx, cancel := context.WithTimeout(ctx, claimTimeout)
	defer cancel()
	r, err := c.request(ctx, q)
	var coded interface{ CNICode() uint }
	if err != nil && !errors.As(err, &coded) {
		err = &AgentError{err.Error(), ipam.CodeTryAgainLater}
	}
	return r, err
}

// WaitPolicies waits until the agent has written the network policies of the guarded container with a host end, for at most five seconds.
func (c *Client) WaitPolicies(ctx context.Context, hostEnd int) error {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	if _, err := c.request(ctx, Request{WaitPolicies: hostEnd}); err != nil {
		return fmt.Errorf("the agent has not written the network policies of the container within %s; it is cut off from the network until then: %w", readyTimeout, err)
	}
	return nil
}

func (c *Client) claim(ctx context.Context, q Claim) error {
	_, err := c.request(ctx, Request{Claim: &q})
	return err
}

// request sends a request to the agent. It waits for an agent until ctx ends, and retries if the agent restarts.
func (c *Client) request(ctx context.Context, q Request) (r Response, err error) {
	for {
		r, err = c.requestOnce(ctx, q)
		restarted := errors.Is(err, io.EOF) || errors.Is(err, unix.ECONNRESET) || errors.Is(err, unix.EPIPE)
		if !restarted {
			return r, err
		}
		select {
		case <-ctx.Done():
			return r, err
		case <-time.After(dialInterval):
		}
	}
}

func (c *Client) requestOnce(ctx context.Context, q Request) (r Response, err error) {
	s, err := c.dial(ctx)
	if err != nil {
		return r, err
	}
	defer s.Close()
	if err := json.NewEncoder(s).Encode(q); err != nil {
		return r, noAgentError(err)
	}
	if err := json.NewDecoder(s).Decode(&r); err != nil {
		return r, noAgentError(err)
	}
	if r.Error != "" {
		return r, &AgentError{r.Error, r.Code}
	}
	return r, nil
}

// dial connects to the agent. No call on the socket lasts longer than ctx, which has a deadline.
func (c *Client) dial(ctx context.Context) (net.Conn, error) {
	end, _ := ctx.Deadline()
	for {
		s, err := net.Dial("unix", filepath.Join(c.runDir, Socket))
		if err == nil {
			_ = s.SetDeadline(end) // fails only after Close
			return s, nil
		}
		select {
		case <-ctx.Done():
			return nil, noAgentError(err)
		case <-time.After(dialInterval):
		}
	}
}

// agentHint ends errors about an agent that does not run.
const agentHint = "see: systemctl status underlayd, or on Kubernetes: kubectl get pods -A -l app.kubernetes.io/name=underlayd -o wide"

// noAgentError is returned if the agent does not listen or answer.
func noAgentError(err error) error {
	if errors.Is(err, os.ErrDeadlineExceeded) || errors.Is(err, unix.EAGAIN) { // EAGAIN: its backlog is full
		return errors.New("the agent of this node did not answer in time; see: underlayctl status")
	}
	return fmt.Errorf("no agent answers on this node: %w; %s", err, agentHint)
}

// Notify notifies the agent, if one runs, that the ledger has changed. It does not wait: if the backlog of the socket is full, the
// agent has notifications already.
func (c *Client) Notify() {
	if s, err := net.Dial("unix", filepath.Join(c.runDir, Socket)); err == nil {
		s.Close()
	}
}
