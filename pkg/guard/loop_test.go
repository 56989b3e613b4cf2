package guard

import (
	"testing"

	"github.com/cilium/ebpf/asm"
)

// TestLoops: the verifier of Linux 6.1 searches a program depth first, and accepts a loop only if the step that closes it is a
// jump. Whether it is depends on how clang lays the loop out.
func TestLoops(t *testing.T) {
	spec, err := loadBpf()
	must(t, err)
	for name, p := range spec.Programs {
		code := make(map[int]asm.Instruction) // by offset
		functions := make(map[int]string)
		for i := p.Instructions.Iterate(); i.Next(); {
			code[int(i.Offset)] = *i.Ins
			if i.Ins.Symbol() != "" {
				functions[int(i.Offset)] = i.Ins.Symbol()
			}
		}
		seen, onPath := make(map[int]bool), make(map[int]bool)
		var visit func(function string, at int)
		visit = func(function string, at int) {
			if seen[at] {
				return
			}
			seen[at], onPath[at] = true, true
			defer delete(onPath, at)
			in := code[at]
			next := at + int(in.Size()/asm.InstructionSize)
			switch op := in.OpCode.JumpOp(); {
			case op == asm.Exit:
			case op == asm.Ja:
				visit(function, next+int(in.Offset))
			case in.OpCode.Class().IsJump() && op != asm.Call:
				visit(function, next)
				visit(function, next+int(in.Offset))
			case onPath[next]:
				t.Errorf("%s: instruction %d of %s closes a loop; unroll the loop, or write it in another way", name, at, function)
			default:
				visit(function, next)
			}
		}
		for at, function := range functions {
			visit(function, at)
		}
	}
}
