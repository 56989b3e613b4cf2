package rtnl

import (
	"errors"
	"fmt"
	"sync"
)

// IfIndexCache translates between the names of interfaces, which people and
// configurations use, and their indexes, which the kernel uses. It looks up each
// once between two calls of Reset. It is safe for concurrent use.
type IfIndexCache struct {
	h *Handle

	mu                sync.Mutex
	current, previous generation
}

// generation is what was looked up between two calls of Reset; 0 and "" stand for no
// such interface.
type generation struct {
	index map[string]int
	name  map[int]string
}

// NewIfIndexCache looks up interfaces through h.
func NewIfIndexCache(h *Handle) *IfIndexCache {
	c := &IfIndexCache{h: h}
	c.Reset()
	return c
}

// Reset makes the cache look up everything again.
func (c *IfIndexCache) Reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.previous, c.current = c.current, generation{make(map[string]int), make(map[int]string)}
}

// Index is the index of an interface. The error wraps ErrNotFound if there is none.
func (c *IfIndexCache) Index(name string) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return lookUp(c.current.index, name, func() (int, error) {
		l, err := c.h.LinkByName(name)
		return l.Index, err
	})
}

// Name is the name of an interface. The error wraps ErrNotFound if there is none.
func (c *IfIndexCache) Name(index int) (string, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return lookUp(c.current.name, index, func() (string, error) {
		l, err := c.h.LinkByIndex(index)
		return l.Name, err
	})
}

func lookUp[K, V comparable](cache map[K]V, key K, ask func() (V, error)) (V, error) {
	var none V
	value, known := cache[key]
	if !known {
		var err error
		if value, err = ask(); err != nil && !errors.Is(err, ErrNotFound) {
			return none, err
		}
		cache[key] = value
	}
	if value == none {
		return none, fmt.Errorf("interface %v: %w", key, ErrNotFound)
	}
	return value, nil
}

// Has reports whether an interface was looked up, by index or name, since the last
// call of Reset but one. If it was not, a notification about it does not matter.
func (c *IfIndexCache) Has(index int, name string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, g := range []generation{c.current, c.previous} {
		for _, i := range g.index {
			if i == index {
				return true
			}
		}
		_, byName := g.index[name]
		if _, byIndex := g.name[index]; byIndex || byName {
			return true
		}
	}
	return false
}

// HasLink is Has for the interface that an RTM_NEWLINK or RTM_DELLINK is about.
func (c *IfIndexCache) HasLink(m Message) bool {
	l, err := m.Link()
	return err != nil || c.Has(l.Index, l.Name)
}
