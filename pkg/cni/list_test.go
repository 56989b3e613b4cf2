package cni

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/containernetworking/cni/libcni"
	"github.com/google/go-cmp/cmp"
)

// TestList: plugins get the same variables and configurations as from libcni.
func TestList(t *testing.T) {
	const plugin = `#!/bin/sh
{ echo "{\"env\": \"$CNI_COMMAND $CNI_CONTAINERID $CNI_NETNS $CNI_IFNAME $CNI_ARGS $CNI_PATH\"}"; cat; } >>"$(dirname "$0")/calls"
[ "$CNI_COMMAND" != ADD ] || echo '{"dns": {"domain": "example.org"}}'
`
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "fake"), []byte(plugin), 0o755); err != nil {
		t.Fatal(err)
	}
	calls := func() (out []any) {
		text, err := os.ReadFile(filepath.Join(dir, "calls"))
		for d := json.NewDecoder(bytes.NewReader(text)); err == nil && d.More(); {
			out = append(out, nil)
			err = d.Decode(&out[len(out)-1])
		}
		if err := errors.Join(err, os.Remove(filepath.Join(dir, "calls"))); err != nil {
			t.Fatal(err)
		}
		return out
	}
	rt := Runtime{ContainerID: "c1", Netns: "/none", IfName: "net1", Path: dir, Args: [][2]string{{"A", "1"}, {"B", "2"}},
		Capabilities: map[string]any{"mac": "02:00:00:00:00:01", "ips": []string{"192.0.2.7"}}}
	theirs := libcni.NewCNIConfigWithCacheDir([]string{dir}, t.TempDir(), nil)
	theirRT := &libcni.RuntimeConf{ContainerID: rt.ContainerID, NetNS: rt.Netns, IfName: rt.IfName, Args: rt.Args, CapabilityArgs: rt.Capabilities}
	for _, versions := range []string{`"cniVersion": "0.3.1"`, `"cniVersion": "1.0.0"`, `"cniVersion": "0.4.0", "cniVersions": ["1.0.0", "9.0.0"]`} {
		text := []byte(`{"name": "lan", ` + versions + `, "plugins": [
			{"type": "fake", "name": "other", "n": 1, "capabilities": {"mac": true, "ips": false}}, {"type": "fake", "n": 2}]}`)
		theirList, err1 := libcni.ConfListFromBytes(text)
		list, err2 := ParseList(text)
		if err := errors.Join(err1, err2); err != nil {
			t.Fatal(err)
		}
		_, err1 = theirs.AddNetworkList(t.Context(), theirList, theirRT)
		err2 = theirs.DelNetworkList(t.Context(), theirList, theirRT)
		want := calls()
		result, err := list.Add(t.Context(), rt)
		if err := errors.Join(err1, err2, err, list.Del(t.Context(), rt, result)); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(want, calls()); diff != "" || len(want) != 8 {
			t.Errorf("%s: %d calls (-libcni +got):\n%s", versions, len(want)/2, diff)
		}
	}
	for _, text := range []string{`{"plugins": [{"type": "fake"}]}`, `{"name": "../lan", "plugins": [{"type": "fake"}]}`, `{"name": "lan"}`, `{"name": "lan", "plugins": [null]}`} {
		if _, err := ParseList([]byte(text)); err == nil {
			t.Errorf("%s is accepted", text)
		}
	}
}
