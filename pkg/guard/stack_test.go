package guard

import (
	"slices"
	"testing"

	"github.com/cilium/ebpf/asm"
)

// TestStack: the functions of a program fit on the stack of kernels before 6.8, which round each frame up to 32 bytes, and allow a chain of
// 8 calls.
func TestStack(t *testing.T) {
	spec, err := loadBpf()
	must(t, err)
	for name, p := range spec.Programs {
		frames, calls := framesOf(p.Instructions)
		var follow func(chain ...string)
		follow = func(chain ...string) {
			if len(chain) > 8 {
				t.Errorf("a chain of %d calls: %v", len(chain), chain)
			}
			for _, called := range slices.Compact(slices.Sorted(slices.Values(calls[chain[len(chain)-1]]))) {
				follow(append(chain, called)...)
			}
		}
		follow(name)
		var deepest func(function string) (bytes int, chain []string)
		deepest = func(function string) (bytes int, chain []string) {
			for _, called := range calls[function] {
				b, c := deepest(called)
				if b > bytes {
					bytes, chain = b, c
				}
			}
			return bytes + (max(frames[function], 1)+31)/32*32, slices.Insert(chain, 0, function)
		}
		if bytes, chain := deepest(name); bytes < 64 || bytes > 512 {
			t.Errorf("%s needs a stack of %d bytes, and has 512: %v", name, bytes, chain)
		}
	}
}

// framesOf returns the size of the frame of each function, and the functions that it calls.
func framesOf(program asm.Instructions) (frames map[string]int, calls map[string][]string) {
	frames, calls = make(map[string]int), make(map[string][]string)
	var function string
	for i, in := range program {
		if in.Symbol() != "" {
			function = in.Symbol()
		}
		switch class := in.OpCode.Class(); {
		case in.IsFunctionCall():
			calls[function] = append(calls[function], in.Reference())
		case class.IsLoad() && in.Src == asm.RFP, class.IsStore() && in.Dst == asm.RFP:
			frames[function] = max(frames[function], -int(in.Offset))
		case in.OpCode == asm.Add.Op(asm.ImmSource) && program[i-1].Src == asm.RFP: // an address in the frame
			frames[function] = max(frames[function], -int(in.Constant))
		}
	}
	return frames, calls
}
