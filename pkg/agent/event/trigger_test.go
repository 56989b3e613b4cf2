package event

import "testing"

func TestTrigger(t *testing.T) {
	t.Parallel()
	c := NewTrigger()
	c.Notify()
	c.Notify()
	if <-c; len(c) > 0 {
		t.Error("two changes wake the receiver twice")
	}
	if c.Notify(); len(c) != 1 {
		t.Error("the receiver is not woken again")
	}
}
