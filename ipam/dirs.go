package ipam

import (
	"cmp"
	"os"
)

// The directories of a host. All its networks and programs use the same two, since one ledger counts the users of shared
// interfaces. A host that wants them elsewhere uses a bind mount.
const (
	DefaultRunDir  = "/run/underlay"
	DefaultDataDir = "/var/lib/underlay"
)

// Environment variables with absolute paths that override the directories. They are for tests, whose hosts share a file
// system.
const (
	RunDirEnv  = "UNDERLAY_RUN_DIR"
	DataDirEnv = "UNDERLAY_DATA_DIR"
)

// RunDir returns the directory of the ledger, the sockets and other files that are valid for one boot.
func RunDir() string { return cmp.Or(os.Getenv(RunDirEnv), DefaultRunDir) }

// DataDir returns the directory of files that outlive a boot.
func DataDir() string { return cmp.Or(os.Getenv(DataDirEnv), DefaultDataDir) }
