package attachment

import (
	"context"
	"errors"
	"testing"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/cni"
)

// The undo of an ADD has a deadline: another process may hold the lock of the parent.
func TestChainedUndo(t *testing.T) {
	newOwnHost(t)
	limited := false
	conf := &Config{}
	conf.Name = "lan"
	c := Chained{Config: conf, Plugin: "vxlan", DeleteLinks: func(ctx context.Context, _ ipam.AttachmentRecord) (unlock func(), err error) {
		_, limited = ctx.Deadline()
		return func() {}, nil
	}}
	undo, err := c.Add(t.Context(), &cni.Request{ContainerID: "c1", IfName: "eth0"}, ipam.SharedResources{Parent: "eth1", Segment: ipam.Segment{VNI: 7}, KeepsSegment: true})
	must(t, err)
	err = errors.New("a later step failed")
	undo(&err)
	if !limited {
		t.Error("the undo has no deadline")
	}
}
