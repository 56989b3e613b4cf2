// Package clusterpolicy_test is the standard conformance tests of ClusterNetworkPolicy, unchanged. ../upstream_test.go runs it, and
// describes -specs, -spec and the lines that it prints.
//
// It is a module of its own, since the suite needs newer libraries than Kubernetes was released with.
package clusterpolicy_test

import (
	"flag"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"sigs.k8s.io/controller-runtime/pkg/client"
	api "sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/network-policy-api/conformance/tests"
	"sigs.k8s.io/network-policy-api/conformance/utils/suite"
)

var (
	list       = flag.Bool("specs", false, "list the tests")
	spec       = flag.String("spec", "", "run the test with this name")
	kubeconfig = flag.String("kubeconfig", "", "file with the credentials of an administrator")
)

func TestConformance(t *testing.T) {
	for _, test := range tests.ConformanceTests {
		switch {
		case !suite.StandardFeatures.HasAll(test.Features...):
		case *list:
			fmt.Printf("spec\t%s\n", test.ShortName)
		case *spec == test.ShortName:
			state := "failed"
			if t.Run(test.ShortName, func(t *testing.T) { run(t, test) }) {
				state = "passed"
			}
			fmt.Printf("result\t%s\t\n", state)
		}
	}
}

// run leaves the pods of the suite for the next test.
func run(t *testing.T, test suite.ConformanceTest) {
	config, err := clientcmd.BuildConfigFromFlags("", *kubeconfig)
	require.NoError(t, err)
	c, err := client.New(config, client.Options{})
	require.NoError(t, err)
	require.NoError(t, api.Install(c.Scheme()))
	clientset, err := kubernetes.NewForConfig(config)
	require.NoError(t, err)
	s := suite.New(suite.Options{Client: c, ClientSet: clientset, KubeConfig: *config})
	s.Setup(t)
	test.Run(t, s)
}
