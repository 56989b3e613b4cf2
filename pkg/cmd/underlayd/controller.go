package main

import (
	"context"
	"errors"
	"log/slog"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/blocks"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/pods"
)

// runController does, until ctx ends, what is to be done once in a Kubernetes cluster, so that the agents of the nodes need no rights
// for it: the status of pools and networks, NetworkAttachmentDefinitions, and the blocks of nodes that are off. One of several controllers leads.
func runController(ctx context.Context, c config.Config, log *slog.Logger) (err error) {
	if c.Datastore == nil || c.Datastore.Kubernetes == nil {
		return errors.New(`a controller needs "datastore": {"kubernetes": {}}`)
	}
	backend, err := c.Datastore.Open()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, backend.Close()) }()
	conf, err := c.Datastore.Kubernetes.REST()
	if err != nil {
		return err
	}
	cache := datastore.NewCache(backend)
	objects, err := kube.New(conf, "", log)
	if err != nil {
		return err
	}
	blocks.NewLeader(backend, cache, log, &pods.Task{Client: objects, Cache: cache}).Run(ctx, c.Hostname)
	return nil
}
