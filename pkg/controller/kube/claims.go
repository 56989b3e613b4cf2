package kube

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/util/workqueue"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/controller"
	"github.com/underlay-cni/underlay/pkg/informer"
	"github.com/underlay-cni/underlay/pkg/kubepolicy"
	"github.com/underlay-cni/underlay/pkg/kubevirt"
)

const (
	// The specification of IPAMClaims names no condition. This one and reasonAllocated are those of OVN-Kubernetes, which tools expect.
	conditionAllocated, reasonAllocated, reasonReleased = "IPsAllocated", "SuccessfulAllocation", "Released"
	// byOwnNetwork is the index of the definitions whose addresses come from the IPAM plugin underlay.
	byOwnNetwork = "own network"
)

// claims writes the status of IPAMClaims. The blocks are the truth, and a status is their copy.
//
// It writes only a claim that has blocks, or has just lost them, and whose network has our IPAM. All other claims may be those of
// another plugin, or were restored from a backup: then the next ADD requests the addresses of their status.
type claims struct {
	objects     *customOwners
	definitions *definitions
	pods        *AddressSets
	log         *slog.Logger
	queue       workqueue.TypedRateLimitingInterface[cache.ObjectName]

	mu sync.Mutex
	// wanted has the claims with blocks, and the zero value for those that have lost them, until their status says so.
	wanted map[cache.ObjectName]controller.Claim
	// inUse has the claims that pods use, by the address with which the pod is found.
	inUse map[namespacedAddr]cache.ObjectName
}

type namespacedAddr struct {
	namespace string
	addr      netip.Addr
}

func addrOf(c controller.Claim) netip.Addr { return cmp.Or(c.IPv4, c.IPv6).Addr() }

func newClaims(objects *customOwners, d *definitions, pods *AddressSets, log *slog.Logger) *claims {
	c := &claims{objects: objects, definitions: d, pods: pods, log: log,
		queue: workqueue.NewTypedRateLimitingQueue(workqueue.NewTypedItemExponentialFailureRateLimiter[cache.ObjectName](time.Second, 30*time.Second))}
	must(d.existing.AddTypedIndexers(cache.TypedIndexers[*definition]{byOwnNetwork: ownNetwork}))
	informer.Follow(objects, func(old, updated *customOwner) { c.queue.Add(cache.MetaObjectToName(cmp.Or(updated, old))) })
	pods.podChanged.Store(new(c.podChanged))
	return c
}

// ownNetwork returns the name of the network of a definition, if that has our IPAM.
func ownNetwork(d *definition) ([]string, error) {
	type plugin struct{ IPAM struct{ Type string } }
	var conf struct {
		plugin
		Name    string
		Plugins []plugin
	}
	isOurs := func(p plugin) bool { return p.IPAM.Type == "underlay" }
	if json.Unmarshal([]byte(d.Spec.Config), &conf) != nil || !slices.ContainsFunc(append(conf.Plugins, conf.plugin), isOurs) {
		return nil, nil
	}
	return []string{cmp.Or(conf.Name, d.Name)}, nil
}

// SetClaims implements controller.Kubernetes.
func (c *claims) SetClaims(byOwner map[string]controller.Claim) {
	wanted, inUse := make(map[cache.ObjectName]controller.Claim), make(map[namespacedAddr]cache.ObjectName)
	for owner, claim := range byOwner {
		if kind, namespace, name := kubevirt.ParseOwner(owner); kind == ipam.OwnerIPAMClaim {
			key := cache.NewObjectName(namespace, name)
			if wanted[key] = claim; claim.Node != "" {
				inUse[namespacedAddr{namespace, addrOf(claim)}] = key
			}
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for key := range c.wanted {
		if _, ok := wanted[key]; !ok {
			wanted[key] = controller.Claim{}
		}
	}
	for key, claim := range wanted {
		if claim != c.wanted[key] {
			c.queue.Add(key)
		}
	}
	c.wanted, c.inUse = wanted, inUse
}

func (c *claims) podChanged(pod *kubepolicy.Pod) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, i := range pod.Interfaces {
		for _, addr := range i.Addresses {
			if key, ok := c.inUse[namespacedAddr{pod.Name.Namespace, addr}]; ok {
				c.queue.Add(key)
			}
		}
	}
}

// run writes until ctx ends.
func (c *claims) run(ctx context.Context) {
	context.AfterFunc(ctx, c.queue.ShutDown)
	var running sync.WaitGroup
	for range workers {
		running.Go(func() {
			for c.work(ctx) {
			}
		})
	}
	running.Wait()
}

// work syncs the next claim of the queue. It returns false if the queue has ended.
func (c *claims) work(ctx context.Context) bool {
	key, ended := c.queue.Get()
	if ended {
		return false
	}
	defer c.queue.Done(key)
	c.mu.Lock()
	want, ok := c.wanted[key]
	c.mu.Unlock()
	if ok && !c.sync(ctx, key, want) {
		c.queue.AddRateLimited(key)
		return true
	}
	c.queue.Forget(key)
	c.mu.Lock()
	defer c.mu.Unlock()
	if want == (controller.Claim{}) && c.wanted[key] == want {
		delete(c.wanted, key)
	}
	return true
}

// sync writes the status of a claim if it differs. It returns false if it has to be called again later.
func (c *claims) sync(ctx context.Context, key cache.ObjectName, want controller.Claim) (done bool) {
	old := c.objects.cached(key)
	if old == nil { // if it comes after its pod, the informer adds it
		return c.objects.IsKnown()
	}
	if ours, _ := c.definitions.existing.GetIndexer().IndexKeys(byOwnNetwork, old.network); len(ours) == 0 { // the index exists
		return want == controller.Claim{} && c.definitions.existing.HasSynced()
	}
	status, done := c.statusOf(old, want)
	if reflect.DeepEqual(status, old.status) {
		return done
	}
	err := c.write(ctx, old, status)
	if unlessStale(err) != nil && ctx.Err() == nil && c.queue.NumRequeues(key) < maxWarnings {
		c.log.Warn("cannot write the status of an IPAMClaim", "claim", key, "err", err)
	}
	return done && err == nil
}

// maxWarnings is how many attempts in a row to write a claim log their errors.
const maxWarnings = 10

// statusOf returns the status that a claim should have. complete is false while its pod is not known.
func (c *claims) statusOf(old *customOwner, want controller.Claim) (s kubevirt.ClaimStatus, complete bool) {
	s = kubevirt.ClaimStatus{IPs: []string{}, Conditions: slices.Clone(old.status.Conditions)} // the schema requires ips
	for _, p := range []netip.Prefix{want.IPv4, want.IPv6} {
		if p.IsValid() {
			s.IPs = append(s.IPs, p.String())
		}
	}
	condition := metav1.Condition{Type: conditionAllocated, Status: metav1.ConditionTrue, Reason: reasonAllocated,
		Message: "the addresses are reserved while the claim exists", ObservedGeneration: old.Generation}
	if len(s.IPs) == 0 {
		condition.Status, condition.Reason = metav1.ConditionFalse, reasonReleased
		condition.Message = "the addresses were released; the next pod gets new ones"
	}
	meta.SetStatusCondition(&s.Conditions, condition)
	if want.Node == "" {
		return s, true
	}
	if c.pods.Err() != nil {
		s.OwnerPod = old.status.OwnerPod
		return s, false
	}
	if name := c.pods.PodWith(string(want.Node), old.Namespace, addrOf(want)); name != "" {
		s.OwnerPod = &kubevirt.OwnerPod{Name: name}
	}
	return s, true
}

// write replaces the status of a claim, unless that has changed meanwhile.
func (c *claims) write(ctx context.Context, old *customOwner, s kubevirt.ClaimStatus) error {
	patch, err := json.Marshal(map[string]any{
		"metadata": map[string]string{"resourceVersion": old.ResourceVersion},
		"status":   map[string]any{"ips": s.IPs, "ownerPod": s.OwnerPod, "conditions": s.Conditions}, // null removes ownerPod
	})
	if err != nil {
		return fmt.Errorf("encode the status: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, err = c.objects.client.Resource(kubevirt.ClaimResource).Namespace(old.Namespace).
		Patch(ctx, old.Name, types.MergePatchType, patch, metav1.PatchOptions{}, "status")
	return err
}
