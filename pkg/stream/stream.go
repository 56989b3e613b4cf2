// Package stream is the connection between an agent and a controller. What changes with each pod of the cluster takes this
// way, since the API server would send it to all nodes: a controller sends it only to those that need it.
//
// An agent has one connection, to any replica. It is HTTP/2 with mutual TLS. A call is a POST with a request in JSON, and its
// response is any number of messages in JSON, for as long as the call lasts.
//
// Each process makes a [Key] when it starts, and publishes it in the API server: a controller in the ControllerSet, an agent in its
// NodeState, which only a token of that node can write. Each side accepts only keys that it has read there. So there is no
// secret to store or renew, no token leaves a node, and a stranger cannot make a controller send requests to the API server.
package stream

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
)

// Method is the name of a kind of calls, such as "hints". It carries the types of their request and messages.
//
// A controller holds a message in memory until the agent has read it, and all agents may call at once. So a message should
// have 32 KiB at most.
type Method[Request, Message any] string

// status is the first call of each connection, and lasts as long. Its messages say why the controller's answers are out of
// date; "" if they are not.
const status Method[struct{}, string] = "status"

// errorTrailer is the HTTP trailer with the error that has ended a call.
const errorTrailer = "Error"

// Key is the identity of a process.
type Key struct {
	certificate tls.Certificate
	public      string
}

// NewKey makes a key. The name of an agent is that of its node.
func NewKey(name string) Key {
	public, private, _ := ed25519.GenerateKey(nil) // the random source of the system has no errors
	template := &x509.Certificate{Subject: pkix.Name{CommonName: name}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		panic(err) // a name of Kubernetes is valid
	}
	return Key{tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}, base64.StdEncoding.EncodeToString(public)}
}

// Public returns the key as it is published.
func (k Key) Public() string { return k.public }

// peerOf returns the name that the other side of a connection gives itself, and the key that it has proven to own. key is ""
// if it is of another type.
func peerOf(s tls.ConnectionState) (name, key string) {
	certificate := s.PeerCertificates[0] // both sides require one
	public, _ := certificate.PublicKey.(ed25519.PublicKey)
	return certificate.Subject.CommonName, base64.StdEncoding.EncodeToString(public)
}
