// Package e2etest has the fixtures and assertions that the end-to-end tests of several subjects share. These tests build
// the programs, create hosts and containers on a switch (e2e/lab), call the plugins as a runtime does, and check packets,
// the state of the kernel and the output of the command line.
//
// A test package calls [Main] in its TestMain. A test starts with [OneHost], with a [LAN] of two hosts without agents, or
// with a [Cluster] of hosts with agents:
//
//	lan := e2etest.NewLAN(t)
//	c1 := e2etest.Attach(t, lan.H1, "c1", e2etest.Conf(t, lan.H1, nil))
//	c2 := e2etest.Attach(t, lan.H2, "c2", e2etest.Conf(t, lan.H2, nil))
//	e2etest.PingBoth(t, c1.Station, c2.Station)
//
// Functions report errors to the test, and the fixtures are removed when it ends. Paths of samples are relative to a
// folder directly below e2e. A helper that only one subject uses stays in the folder of that subject. So does each call
// of testutil.Require, because e2e/vm/guest looks for these calls only in tests.
package e2etest
