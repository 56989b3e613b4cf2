package client

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
)

const (
	// LeaseTimeout is how long the agent asks for a lease.
	LeaseTimeout = 20 * time.Second
	// leaseAgentTimeout is how long an ADD waits for an agent that can ask.
	leaseAgentTimeout = 10 * time.Second
)

// LeaseRequest asks the agent to get a lease for an attachment, whose record waits for one; see ipam.AllocateRequest.Leased.
type LeaseRequest struct {
	Attachment ipam.AttachmentID `json:"attachment"`
	// Client may lack Index; then the agent finds the link by its name, and completes what depends on it.
	Client ipam.DHCPClient `json:"client"`
}

// Lease returns the lease that the agent has got and written to the ledger.
func (c *Client) Lease(ctx context.Context, q LeaseRequest) (*ipam.Lease, error) {
	if err := c.CheckAgent(ctx); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 2*LeaseTimeout) // an agent that restarts begins again
	defer cancel()
	r, err := c.request(ctx, Request{Lease: &q})
	if err != nil {
		return nil, &AgentError{err.Error(), cmp.Or(r.Code, ipam.CodeTryAgainLater)}
	}
	return r.Lease, nil
}

// CheckAgent fails if no agent runs that could get and renew a lease.
func (c *Client) CheckAgent(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, leaseAgentTimeout)
	defer cancel()
	s, err := c.dial(ctx)
	if err != nil {
		return &AgentError{fmt.Sprintf("ipam.dhcp: needs underlayd, which gets and renews the lease: %v", err), ipam.CodeTryAgainLater}
	}
	return s.Close()
}

// LeaseResult returns the result of IPAM for a lease. dns, unless it is empty, replaces the settings of the server.
func LeaseResult(l *ipam.Lease, dns types.DNS) *current.Result {
	if dns.IsEmpty() {
		dns.Domain, dns.Search = l.Domain, l.Search
		for _, a := range l.Nameservers {
			dns.Nameservers = append(dns.Nameservers, a.String())
		}
	}
	return Result(ipam.Config{Routes: l.Routes}, ipam.Allocation{Addresses: []ipam.Address{{Prefix: l.Address, Gateway: l.Gateway}}}, dns)
}
