package config

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"

	"github.com/underlay-cni/underlay/ipam"
)

// TLS has the PEM files of connections in which both sides have a certificate.
type TLS struct {
	// CAFile has the certificates of the authorities that sign those of the other side.
	CAFile string `json:"caFile"`
	// CertFile has this side's certificate, and those between it and its authority; KeyFile its key.
	CertFile string `json:"certFile"`
	KeyFile  string `json:"keyFile"`
}

// loadTLS reads the value of a key "tls", which needs all three files.
func loadTLS(path string, text json.RawMessage, dir string) (t TLS, err error) {
	if err := ipam.DecodeStrict(text, path, &t); err != nil {
		return t, err
	}
	if t.CAFile == "" || t.CertFile == "" || t.KeyFile == "" {
		return t, ipam.FieldErrorf(path, "needs caFile, certFile and keyFile")
	}
	return t.in(dir), nil
}

// in returns the files with relative paths in dir.
func (t TLS) in(dir string) TLS {
	for _, name := range []*string{&t.CAFile, &t.CertFile, &t.KeyFile} {
		if *name != "" && !filepath.IsAbs(*name) {
			*name = filepath.Join(dir, *name)
		}
	}
	return t
}

func (t TLS) load(path string) (*tls.Config, error) {
	c := &tls.Config{
		MinVersion: tls.VersionTLS13,
		ClientAuth: tls.RequireAndVerifyClientCert,
		ClientCAs:  x509.NewCertPool(), // nil would be all that the system trusts
		// A resumed session would outlive its authority.
		SessionTicketsDisabled: true,
	}
	if t.CAFile != "" {
		pem, err := os.ReadFile(t.CAFile)
		if err != nil {
			return nil, ipam.FieldErrorf(path+".caFile", "%v", err)
		}
		if !c.ClientCAs.AppendCertsFromPEM(pem) {
			return nil, ipam.FieldErrorf(path+".caFile", "%s has no certificate", t.CAFile)
		}
	}
	if t.CertFile == "" {
		return c, nil
	}
	pair, err := tls.LoadX509KeyPair(t.CertFile, t.KeyFile)
	if err != nil {
		return nil, ipam.FieldErrorf(path+".certFile", "%v", err)
	}
	c.Certificates = []tls.Certificate{pair}
	return c, nil
}

// Server returns the configuration of a server. It reads the files again for each connection, and uses the last ones while they cannot
// be read, for example during a renewal.
func (t TLS) Server(path string, log *slog.Logger) (*tls.Config, error) {
	first, err := t.load(path)
	if err != nil {
		return nil, err
	}
	var last atomic.Pointer[tls.Config]
	last.Store(first)
	return &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		c, err := t.load(path)
		if err != nil {
			log.Warn("certificates cannot be read; the last ones stay in use", "err", err)
			return last.Load(), nil
		}
		last.Store(c)
		return c, nil
	}}, nil
}

// CheckFiles returns the error of the first file of certificates that cannot be used.
func (c Config) CheckFiles() error {
	files := map[string]TLS{"api.tls": c.APITLS}
	if d := c.Datastore; d != nil && d.Etcd != nil {
		files["datastore.etcd"] = TLS{d.Etcd.CAFile, d.Etcd.CertFile, d.Etcd.KeyFile}
	} else if d != nil && d.Embedded != nil {
		files["datastore.embedded.tls"] = TLS{d.Embedded.ClientCAFile, d.Embedded.CertFile, d.Embedded.KeyFile}
	}
	for path, t := range files {
		if _, err := t.load(path); err != nil {
			return err
		}
	}
	return nil
}
