// Package client allocates and releases addresses for the main plugins and the IPAM plugin. The addresses are in the ledger of the
// node. For a cluster pool, the agent of the node claims blocks.
//
// Plugins reach the agent through the ledger and one unix socket; see Request. The agent adds a claimed block to the ledger, from which
// the plugin then allocates. After each change of the ledger, the plugin notifies the agent, so that it syncs immediately. If the
// notification is lost, the agent syncs a few seconds later.
package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/fault"
)

// Client manages the addresses of one node.
type Client struct {
	*ledger.Ledger
	runDir, dataDir string
}

// Host returns a client of this host's ledger.
func Host() *Client { return New(ipam.RunDir(), ipam.DataDir()) }

// New returns a client of the ledger in runDir. dataDir has the audit log and the files that are kept over a reboot.
func New(runDir, dataDir string) *Client {
	return &Client{ledger.New(ledger.Options{RunDir: runDir, DataDir: dataDir, AuditLog: AuditLog(dataDir)}), runDir, dataDir}
}

// AuditLog returns the path of the audit log for a dataDir. For the default dataDir, it is in /var/log/underlay.
func AuditLog(dataDir string) string {
	if dataDir == ipam.DefaultDataDir {
		return ledger.DefaultAuditLog
	}
	return filepath.Join(dataDir, filepath.Base(ledger.DefaultAuditLog))
}

// DataDir returns the directory of files that are kept over a reboot.
func (c *Client) DataDir() string { return c.dataDir }

// Allocate allocates the addresses of an attachment. If the pool is full or a requested address is in use, it first releases leaked
// attachments, those of containers that ended without a DEL. In a cluster pool, a container that is not a pod is its own owner.
func (c *Client) Allocate(ctx context.Context, req ipam.AllocateRequest) (ipam.Allocation, error) {
	if req.ClusterPool != "" {
		// The datastore keeps the owner of an address over a reboot; the ledger does not survive one.
		req.Owner = cmp.Or(req.Owner, req.Attachment.ContainerID)
	}
	a, err := c.allocateOrWait(ctx, req)
	var full *ipam.ExhaustedError
	var inUse *ipam.AddressInUseError
	var overQuota *ipam.QuotaError
	var refused *AgentError
	if errors.As(err, &full) || errors.As(err, &inUse) || errors.As(err, &overQuota) || errors.As(err, &refused) {
		report, gcErr := c.CollectLeaks(ctx, cmp.Or(req.ClusterPool, req.Pool.Name))
		if gcErr != nil {
			return a, errors.Join(err, gcErr)
		}
		if len(report.Released) > 0 {
			a, err = c.allocate(ctx, req)
		}
	}
	if err == nil {
		c.Notify()
	}
	return a, err
}

// allocateOrWait allocates from the ledger. In a sticky pool, it waits while an earlier container of the owner has the owner's address. If
// that container ended without a DEL, its address is released.
func (c *Client) allocateOrWait(ctx context.Context, req ipam.AllocateRequest) (ipam.Allocation, error) {
	end := time.Now().Add(earlierTimeout)
	var collected time.Time
	for {
		a, err := c.allocate(ctx, req)
		var earlier *ipam.OwnerAddressError
		if !errors.As(err, &earlier) || ctx.Err() != nil || time.Now().After(end) {
			return a, err
		}
		if time.Since(collected) >= collectInterval {
			if _, err := c.CollectLeaks(ctx, cmp.Or(req.ClusterPool, req.Pool.Name)); err != nil {
				return a, err
			}
			collected = time.Now()
		}
		time.Sleep(earlierInterval)
	}
}

// allocate allocates from the ledger. If the node has no free address, it asks the agent to claim a block; it retries if another ADD
// takes the address.
func (c *Client) allocate(ctx context.Context, req ipam.AllocateRequest) (ipam.Allocation, error) {
	claiming, cancel := context.WithTimeout(ctx, claimTimeout)
	defer cancel()
	var countErr error
	kind := req.Kind
	for {
		a, err := c.Ledger.Allocate(ctx, req)
		if errors.Is(err, ipam.ErrNotCounted) {
			// While the agent or the datastore is away, the namespace exceeds its quota by no more than the node's spares.
			if req.UsedElsewhere, countErr = c.usedElsewhere(ctx, req); countErr != nil {
				fmt.Fprintf(os.Stderr, "underlay: quota.perNamespace of pool %q counts only the addresses on this node: %v\n", req.ClusterPool, countErr)
			}
			continue
		}
		var why *ipam.AskAgentError
		if !errors.As(err, &why) || req.AgentAsked && claiming.Err() != nil {
			return a, err
		}
		if why.Reserve && kind == "" {
			if kind, err = c.ownerKind(claiming, req); err != nil {
				return a, fmt.Errorf("%w; %w", err, why)
			}
			if kind == "" {
				req.Name, req.UsedElsewhere = "", nil // a reservation of that name is not its own
				continue
			}
		}
		if req.AgentAsked {
			time.Sleep(retryInterval)
		}
		if why.ExcludedInPool != "" {
			// The agent takes an address of this host for a free one, and would claim no other.
			for _, a := range req.Exclude {
				if _, err := c.Quarantine(ctx, why.ExcludedInPool, a, "an address of this host"); err != nil {
					return ipam.Allocation{}, err
				}
			}
		}
		claimErr := c.claimFor(claiming, req, why, kind)
		var refused *AgentError
		switch {
		case claimErr == nil && countErr != nil: // the agent is back
			if req.UsedElsewhere, countErr = c.usedElsewhere(ctx, req); countErr != nil {
				return a, &AgentError{fmt.Sprintf("pool %q: cannot count the addresses of the namespace: %v", req.ClusterPool, countErr), ipam.CodeTryAgainLater}
			}
		case claimErr == nil, why.Fallback:
		case errors.As(claimErr, &refused):
			return a, claimErr
		default: // the agent is unavailable
			return a, fmt.Errorf("%w; %w", claimErr, why)
		}
		req.AgentAsked = true
	}
}

// usedElsewhere asks the agent for ipam.AllocateRequest.UsedElsewhere. With an error, the number is 0.
func (c *Client) usedElsewhere(ctx context.Context, req ipam.AllocateRequest) (*int, error) {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	q := Count{Pool: req.ClusterPool, Applicant: ipam.Applicant{Owner: req.Owner}}
	if req.Name != "" {
		q.Applicant = ipam.Applicant{Owner: req.Name, Interface: req.Attachment.IfName}
	}
	r, err := c.request(ctx, Request{Count: &q})
	return &r.Count, err
}

// ownerKind returns the kind of the owner that has the name of a request; "" if it reserves nothing. Only the agent knows that of a pod.
func (c *Client) ownerKind(ctx context.Context, req ipam.AllocateRequest) (ipam.OwnerKind, error) {
	if !ipam.IsPod(req.Name) {
		return ipam.OwnerName, nil
	}
	r, err := c.request(ctx, Request{Owner: &Interface{Pod: Pod{Name: req.Name, UID: req.PodUID}}})
	return r.Owner.Kind, err
}

// claimFor asks the agent to claim a block. It waits only a short time for an unavailable agent if the node has an address.
func (c *Client) claimFor(ctx context.Context, req ipam.AllocateRequest, why *ipam.AskAgentError, kind ipam.OwnerKind) error {
	if why.Fallback {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, fallbackTimeout)
		defer cancel()
	}
	q := Claim{Pool: why.Pool, Addresses: req.Addresses, Owner: req.Owner, Fallback: why.Fallback}
	if why.Reserve {
		q.Owner, q.Reservation = req.Name, ipam.Reservation{Kind: kind, Interface: req.Attachment.IfName}
		q.Reservation.Instance, q.Standby = req.Machine.UID, req.Machine.Standby
		if req.Name != req.Owner {
			q.Pod = req.Owner
		}
		q.Network, q.MACPrefix = req.Attachment.Network, req.MACPrefix
	}
	return c.claim(ctx, q)
}

// Release releases the addresses of an attachment. Before that, unlink deletes the links of its record, because no other container may
// get an address that a link still has; unlink may be nil. found is false if there was no record.
//
// If the ledger cannot be used, Release logs that and succeeds. Garbage collection releases the attachment later.
func (c *Client) Release(ctx context.Context, req ipam.ReleaseRequest, unlink func(ipam.AttachmentRecord) error) (found bool, err error) {
	if !c.Exists() {
		return false, nil // nothing is allocated there
	}
	found, err = c.release(ctx, req, unlink)
	var unusable *ipam.LedgerError
	if errors.As(err, &unusable) {
		fmt.Fprintf(os.Stderr, "underlay: %s stays in the ledger until garbage collection: %v\n", req.Attachment, err)
		return true, nil
	}
	return found, err
}

func (c *Client) release(ctx context.Context, req ipam.ReleaseRequest, unlink func(ipam.AttachmentRecord) error) (found bool, err error) {
	for {
		r, _, found, err := c.Attachment(ctx, req.Attachment)
		if err != nil || !found {
			return false, err
		}
		if req.Expected.Attachment != (ipam.AttachmentID{}) && !req.Expected.SameVersion(r) {
			return true, nil // the container was attached again
		}
		if unlink != nil {
			if err := unlink(r); err != nil {
				return true, err
			}
		}
		conditional := req
		conditional.Expected = r
		_, err = c.Ledger.Release(ctx, conditional)
		if errors.Is(err, ledger.ErrChanged) {
			continue
		}
		if err == nil {
			c.Notify()
		}
		return true, err
	}
}

// Collect calls release for the attachments of a network that are not valid, as GC has to: those that this runtime has attached before
// the call, and those whose namespace is gone. A new ledger does not know the runtime of attachments that it found in the kernel: they
// are kept while their namespace exists. It goes on after an error.
func (c *Client) Collect(ctx context.Context, network, runtime string, valid func(containerID, ifName string) bool, release func(ipam.ReleaseRequest) error) error {
	began := fault.Now()
	all, err := c.Attachments(ctx, network)
	if err != nil {
		return err
	}
	gone, _, err := ledger.FindMissing(all)
	if err != nil {
		return err
	}
	var errs []error
	for _, r := range all {
		mine := r.Runtime == runtime || gone[r.Attachment]
		if mine && r.Since.Before(began) && !valid(r.Attachment.ContainerID, r.Attachment.IfName) {
			errs = append(errs, release(ipam.ReleaseRequest{Attachment: r.Attachment, Expected: r}))
		}
	}
	return errors.Join(errs...)
}

// Status reports why an ADD would fail, also if it is repeated: the ledger cannot be used, the node does not know the pool or has no range of it, or, with
// StatusOnExhausted, the pool is full. With DHCP, it reports a missing agent.
func (c *Client) Status(ctx context.Context, cfg ipam.Config) error {
	if cfg.DHCP != nil {
		return c.CheckAgent(ctx)
	}
	p := cfg.Pool
	if cfg.ClusterPool != "" {
		var err error
		if p, err = c.ClusterPool(ctx, cfg.ClusterPool); err != nil || p.NoRange != "" {
			return cmp.Or(err, p.NoRangeError())
		}
	}
	if !cfg.StatusOnExhausted {
		_, err := c.ID(ctx) // it can be read
		return err
	}
	counts, err := c.Counts(ctx, p)
	if err != nil {
		return err
	}
	for i, n := range counts {
		if n.Allocatable() == 0 && (cfg.ClusterPool == "" || n.InBlocks == n.Usable) {
			return &ipam.ExhaustedError{Pool: p.Name, Ranges: p.RangeSets[i].String(), Counts: n, Cluster: cfg.ClusterPool != ""}
		}
	}
	return nil
}

// Check compares an attachment's record with the addresses that its ADD returned.
func (c *Client) Check(ctx context.Context, att ipam.AttachmentID, want []netip.Addr) error {
	_, addresses, found, err := c.Attachment(ctx, att)
	if err != nil {
		return err
	}
	if !found || len(addresses) == 0 {
		return &CheckError{Msg: fmt.Sprintf("the ledger has no record of attachment %s", att)}
	}
	have := map[netip.Addr]bool{}
	for _, r := range addresses {
		have[r.Address.Addr()] = true
	}
	for _, a := range want {
		if !have[a] {
			return &CheckError{Msg: fmt.Sprintf("the ledger does not have address %s as allocated to %s", a, att)}
		}
	}
	return nil
}

// CheckError is a difference that CHECK found.
type CheckError struct{ Msg string }

func (e *CheckError) Error() string { return e.Msg }

// CNICode is the code of a failed CHECK.
func (e *CheckError) CNICode() uint { return ipam.CodeCheck }
