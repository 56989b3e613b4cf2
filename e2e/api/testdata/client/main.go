// Command client lists the pools of a cluster with a typed client, as a program of another project would. Its argument is
// a kubeconfig file.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/gentype"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

func main() {
	config, err := clientcmd.BuildConfigFromFlags("", os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	scheme := runtime.NewScheme()
	if err := v1alpha1.AddToScheme(scheme); err != nil {
		log.Fatal(err)
	}
	config.APIPath, config.GroupVersion = "/apis", &v1alpha1.GroupVersion
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	client, err := rest.RESTClientFor(config)
	if err != nil {
		log.Fatal(err)
	}
	pools := gentype.NewClientWithList("ippools", client, runtime.NewParameterCodec(scheme), "",
		func() *v1alpha1.IPPool { return new(v1alpha1.IPPool) }, func() *v1alpha1.IPPoolList { return new(v1alpha1.IPPoolList) })
	list, err := pools.List(context.Background(), metav1.ListOptions{})
	if err != nil {
		log.Fatal(err)
	}
	for _, p := range list.Items {
		fmt.Println(p.Name, p.Spec.Mode, p.Spec.IPv4.Ranges[0].Subnet, p.Status.Usable)
	}
}
