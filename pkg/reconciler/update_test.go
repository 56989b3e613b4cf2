package reconciler

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"
)

// TestUpdateEqualsApply: any updates leave the kernel and the errors as one Apply of their result does.
func TestUpdateEqualsApply(t *testing.T) {
	t.Parallel()
	keys := rapid.SampledFrom([]string{"a", "b", "c", "d"})
	desired := rapid.Custom(func(rt *rapid.T) Desired[thing] {
		return things(keys.Draw(rt, "key") + rapid.SampledFrom([]string{"=1", "=2", "=refused"}).Draw(rt, "value"))[0]
	})
	refusing := func() *kernel {
		k := newKernel()
		for _, d := range things("a=refused b=refused c=refused d=refused") {
			k.refuse[d.Object] = errThing
		}
		return k
	}
	sorted := func(err error) []string { return slices.Sorted(strings.SplitSeq(text(err), "; ")) }
	rapid.Check(t, func(rt *rapid.T) {
		k, want := refusing(), make(map[string]Desired[thing])
		r := New[string](k, Options{})
		_ = r.Apply(t.Context(), nil)
		rt.Repeat(map[string]func(*rapid.T){"update": func(rt *rapid.T) {
			set := rapid.SliceOfDistinct(desired, func(d Desired[thing]) string { return d.Object.key }).Draw(rt, "set")
			removed := rapid.SliceOfN(keys, 0, 3).Draw(rt, "removed")
			if k.cut = nil; rapid.IntRange(0, 9).Draw(rt, "cut") == 9 {
				k.cut = []int{rapid.IntRange(0, 2).Draw(rt, "after")}
			}
			for _, key := range removed {
				delete(want, key)
			}
			for _, d := range set {
				want[d.Object.key] = d
			}
			err := r.Update(t.Context(), set, removed)
			fresh := refusing()
			wantErr := New[string](fresh, Options{}).Apply(t.Context(), slices.Collect(maps.Values(want)))
			if k.String() != fresh.String() || !slices.Equal(sorted(err), sorted(wantErr)) || len(r.Status()) != len(want) {
				rt.Fatalf("the kernel has %q with the error %v; want %q with %v", k, err, fresh, wantErr)
			}
		}})
	})
}

// TestObserve: only a notification that contradicts the desired state causes a pass. An Update causes none.
func TestObserve(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		object string
		exists bool
		passes uint64
	}{{"a=2", true, 0}, {"b=1", false, 0}, {"a=1", true, 1}, {"a=2", false, 1}, {"b=1", true, 1}} {
		synctest.Test(t, func(t *testing.T) {
			k := newKernel()
			r := start(t, k, Options{}, "a=1 b=1")
			time.Sleep(time.Second)
			before := r.Counts().Passes
			if err := r.Update(t.Context(), things("a=2"), []string{"b"}); err != nil || k.String() != "a=2" {
				t.Fatalf("the kernel has %s: %v", k, err)
			}
			r.Observe(thing{"b", "1"}, true) // it is about the first Apply, and late
			time.Sleep(observationLag / 2)
			r.Observe(thing{"b", "1"}, false)
			r.Observe(things(tt.object)[0].Object, tt.exists)
			time.Sleep(time.Second)
			if got := r.Counts().Passes - before; got != tt.passes {
				t.Errorf("%+v: %d passes", tt, got)
			}
		})
	}
}

// noisyKernel loses notifications during each Change.
type noisyKernel struct {
	*kernel
	notify func(Event)
}

func (k noisyKernel) Change(ctx context.Context, changes []Change[thing]) ([]error, error) {
	defer k.notify(Environment)
	return k.kernel.Change(ctx, changes)
}

// TestManyChanges: the events during a large Apply cause another pass only if an object is missing.
func TestManyChanges(t *testing.T) {
	t.Parallel()
	for refused, want := range map[thing]uint64{{}: 1, {"0", ""}: 2} {
		synctest.Test(t, func(t *testing.T) {
			k := &noisyKernel{kernel: newKernel()}
			k.refuse[refused] = errThing
			r := New[string](k, Options{})
			k.notify = r.notify
			var desired []Desired[thing]
			for i := range manyChanges {
				desired = append(desired, Desired[thing]{Object: thing{key: strconv.Itoa(i)}})
			}
			_ = r.Apply(t.Context(), desired)
			clear(k.refuse)
			r.syncDue(t.Context()) // before the next attempt is due
			if got := r.Counts(); got.Written != manyChanges || got.Passes != want {
				t.Errorf("with %v refused: %+v, want %d passes", refused, got, want)
			}
		})
	}
}
