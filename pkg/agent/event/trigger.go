package event

// Trigger wakes one receiver. It carries nothing, since the receiver reads the present state: any number of calls of Notify while it
// is busy wake it once.
type Trigger chan struct{}

// NewTrigger makes a Trigger.
func NewTrigger() Trigger { return make(Trigger, 1) }

// Notify wakes the receiver, now or when it receives again.
func (t Trigger) Notify() {
	select {
	case t <- struct{}{}:
	default:
	}
}
