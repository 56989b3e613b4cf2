package lab

import (
	"os"
	"os/exec"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"
)

// Process is a program on its own host, which tests can kill and restart.
type Process struct {
	*Host
	// Env is added to the program's environment.
	Env []string

	t    testing.TB
	argv []string
	attr *syscall.SysProcAttr
	log  *os.File

	mu   sync.Mutex
	cmd  *exec.Cmd // nil while the program is stopped
	over chan struct{}
	// doomed means that the program is expected to die at a failpoint.
	doomed bool
}

// Log returns the path of the program's log.
func (p *Process) Log() string { return p.log.Name() }

// Start starts the program unless it runs. With additional environment, which names a
// failpoint, the program may end by itself.
func (p *Process) Start(env ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd != nil {
		return
	}
	cmd, over := exec.Command(p.argv[0], p.argv[1:]...), make(chan struct{})
	cmd.Env = slices.Concat(os.Environ(), p.DirEnv(), p.Env, env)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = p.log, p.log, p.attr
	if err := p.Do(cmd.Start); err != nil {
		p.t.Errorf("start %s: %v", p.Name, err)
		return
	}
	p.cmd, p.over, p.doomed = cmd, over, len(env) > 0
	go func() {
		_ = cmd.Wait() // in most cases it was killed
		close(over)
	}()
}

// Signal sends a signal if the program runs.
func (p *Process) Signal(s syscall.Signal) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd != nil {
		_ = p.cmd.Process.Signal(s) // it may have died at a failpoint
	}
}

// End sends a signal and waits for the exit of the program, if it runs.
func (p *Process) End(s syscall.Signal) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd == nil {
		return
	}
	select {
	case <-p.over:
		if !p.doomed {
			p.t.Errorf("%s has ended by itself: %v", p.Name, p.cmd.ProcessState)
		}
	default:
	}
	for patience := time.After(time.Minute); p.cmd != nil; {
		// The signal is repeated, because the first process of a PID namespace ignores
		// signals without a handler.
		_ = p.cmd.Process.Signal(s)
		select {
		case <-p.over:
			p.cmd = nil
		case <-time.After(200 * time.Millisecond):
		case <-patience:
			p.t.Errorf("%s does not end after signal %q", p.Name, s)
			_ = p.cmd.Process.Kill()
			<-p.over
			p.cmd = nil
		}
	}
}

// Died reports whether the program ends by itself within a time.
func (p *Process) Died(wait time.Duration) bool {
	p.mu.Lock()
	over := p.over
	p.mu.Unlock()
	select {
	case <-over:
		return true
	case <-time.After(wait):
		return false
	}
}

// Cut disconnects the host from the switch, or connects it again.
func (p *Process) Cut(off bool) {
	state := "up"
	if off {
		state = "down"
	}
	if _, err := p.Lab().Switch.Exec(p.t.Context(), "ip", "link", "set", "dev", p.Name, state); err != nil {
		p.t.Error(err)
	}
}
