package linearizability_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/e2e/lab"
)

const (
	workers = 16 // on each host
	// keepers is the number of workers with an owner in the strict pool, movers of those
	// with an owner in the soft pool. Both move between hosts. The others have no owner.
	keepers = 3
	movers  = 4

	// enough exceeds the duration of a call, even on a busy machine with a frozen agent.
	enough = 2 * time.Minute
)

// points are the failpoints at which a plugin may be killed.
var points = []string{"ledger.commit.begin", "ledger.committed", "#1", "#2", "#3", "#4", "#5", "#6"}

// worker is a part of the load. It attaches and detaches containers, one after the other.
type worker struct {
	*storm
	name   string
	home   int            // number of its host
	netns  map[int]string // namespace path, by host
	pool   string
	owner  string
	choose *rand.Rand
	lives  int
	kept   *attachment // attachment of an earlier life that still exists
}

// attachment is an attachment as its runtime knows it.
type attachment struct {
	*worker
	node      *lab.Node
	netns, id string
	addr      netip.Addr // invalid unless the last ADD succeeded and no DEL followed
	// gone means that a DEL succeeded and no ADD followed.
	gone bool
}

func (w *worker) run() {
	for !w.over() {
		w.idle()
		w.live()
		w.sleep(200 * time.Millisecond)
	}
	if w.kept != nil {
		w.kept.end()
	}
}

// sleep waits for a random time up to most.
func (w *worker) sleep(most time.Duration) { time.Sleep(time.Duration(w.choose.Int64N(int64(most)))) }

// live runs the life of one attachment. It may keep the attachment during the next life.
func (w *worker) live() {
	host := w.home
	if w.owner != "" {
		host = w.choose.IntN(hosts)
	}
	a := &attachment{worker: w, node: w.bed.Nodes[host], netns: w.netns[host], id: w.name}
	if w.choose.IntN(2) == 0 || w.kept != nil {
		w.lives++ // otherwise the previous container restarts
		a.id = fmt.Sprintf("%s-%d", w.name, w.lives)
	}
	for range 1 + w.choose.IntN(3) {
		a.add()
		w.sleep(300 * time.Millisecond)
	}
	if w.kept != nil {
		w.kept.end()
		w.kept = nil
	}
	if w.owner == "" && w.choose.IntN(4) == 0 && a.addr.IsValid() {
		w.kept = a
		return
	}
	a.end()
}

// end repeats DEL until it succeeds.
func (a *attachment) end() {
	for tries := 0; a.del() != ok; tries++ {
		if tries == 100 {
			a.t.Errorf("%s: 100 DELs failed", a.id)
			return
		}
	}
}

func (a *attachment) add() outcome {
	c := a.call("ADD")
	a.gone = false
	if c.outcome != ok {
		return c.outcome
	}
	if a.addr.IsValid() && a.addr != c.addr {
		a.t.Errorf("a repeated ADD returned another address than %s: %s", a.addr, c)
	}
	a.addr = c.addr
	return ok
}

func (a *attachment) del() outcome {
	a.addr = netip.Addr{}
	o := a.call("DEL").outcome
	a.gone = a.gone || o == ok
	return o
}

// call runs the plugin, may kill it, and records the result.
func (a *attachment) call(verb string) call {
	ctx, cancel := context.WithTimeout(context.Background(), enough)
	defer cancel()
	env := slices.Clone(a.node.Env)
	killed := false
	switch {
	case a.calm.Load():
	case a.choose.IntN(8) == 0:
		killed = true
		most := 30 * time.Millisecond
		if a.choose.IntN(3) == 0 {
			most = 3 * time.Second // also covers the time that it waits for others
		}
		ctx, cancel = context.WithTimeout(ctx, time.Duration(a.choose.Int64N(int64(most))))
		defer cancel()
	case a.choose.IntN(6) == 0:
		killed = true
		env = append(env, "UNDERLAY_FAULT="+points[a.choose.IntN(len(points))])
	}
	c := call{verb: verb, attachment: a.node.Name + "/" + a.id, owner: a.owner, host: a.node.Name, begin: a.history.now()}
	out, err := a.plugin(ctx, verb, env)
	c.end = a.history.now()
	c.outcome, c.addr, c.note = judgeCall(verb, out, err)
	a.history.add(c)
	a.count(verb + " " + string(c.outcome))
	switch {
	case c.outcome == unknown && !killed:
		a.t.Errorf("killed without a fault: %s", c)
	case c.outcome == failed && (verb == "DEL" || !strings.HasPrefix(c.note, "code 11:")):
		a.t.Errorf("%s", c)
	}
	if c.outcome == ok && a.owner != "" && verb == "ADD" && a.pool == "strict" != strictNet.Contains(c.addr) {
		a.t.Errorf("address of another pool: %s", c)
	}
	return c
}

// plugin runs the IPAM plugin as a main plugin does.
func (a *attachment) plugin(ctx context.Context, verb string, env []string) (out []byte, err error) {
	cmd := exec.CommandContext(ctx, filepath.Join(bin, "underlay"))
	cmd.Stdin = strings.NewReader(conf(a.pool))
	cmd.Env = append(os.Environ(), "CNI_COMMAND="+verb, "CNI_CONTAINERID="+a.id, "CNI_NETNS="+a.netns, "CNI_IFNAME=eth0", "CNI_PATH="+bin)
	cmd.Env = slices.Concat(cmd.Env, a.node.DirEnv(), env)
	if a.owner != "" {
		cmd.Env = append(cmd.Env, "CNI_ARGS=IgnoreUnknown=1;K8S_POD_NAMESPACE=db;K8S_POD_NAME="+a.owner)
	}
	var stdout bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, os.Stderr
	if err := a.node.Do(cmd.Start); err != nil {
		if ctx.Err() != nil {
			return nil, errKilled
		}
		return nil, err
	}
	switch err := cmd.Wait(); {
	case cmd.ProcessState == nil:
		return nil, err
	case !cmd.ProcessState.Exited():
		return nil, errKilled
	case cmd.ProcessState.Success():
		return stdout.Bytes(), nil // Wait may return an error if the timeout expires at the same moment
	default:
		return stdout.Bytes(), err
	}
}

var errKilled = errors.New("killed")

// judgeCall parses the result of a plugin.
func judgeCall(verb string, out []byte, err error) (outcome, netip.Addr, string) {
	switch {
	case errors.Is(err, errKilled):
		return unknown, netip.Addr{}, ""
	case err != nil:
		var cniErr types.Error
		if json.Unmarshal(out, &cniErr) != nil || cniErr.Code == 0 {
			return failed, netip.Addr{}, fmt.Sprintf("%v: %s", err, out)
		}
		return failed, netip.Addr{}, fmt.Sprintf("code %d: %s; %s", cniErr.Code, cniErr.Msg, cniErr.Details)
	case verb == "DEL":
		return ok, netip.Addr{}, ""
	}
	var result current.Result
	if err := json.Unmarshal(out, &result); err != nil || len(result.IPs) != 1 {
		return failed, netip.Addr{}, fmt.Sprintf("result of an ADD: %v: %s", err, out)
	}
	addr, _ := netip.AddrFromSlice(result.IPs[0].Address.IP)
	return ok, addr.Unmap(), ""
}
